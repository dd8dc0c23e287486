"""An island is refused only where its folder cannot be the one that holds its model."""

import os
import socket
from contextlib import nullcontext

import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gloo.marker import place_of, require_own_place
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.net.marks import Mark

BEGAN = 500


def held(place, has_left=True):
    return [Mark(0, BEGAN, standing=100, since=600.0, place=place, has_left=has_left)]


@pytest.mark.parametrize(
    "marks, place, standing, was_member, is_refused",
    [
        (held("a:/x", has_left=False), "a:/mount/x", 80, True, False),
        (held("a:/x", has_left=False), "a:/mount/x", 0, True, False),
        (held("a:/x", has_left=False), "b:/x", 0, False, True),
        (held("a:/x"), "b:/x", 80, True, True),
        (held("a:/x"), "/x", 0, False, False),
        (held("host a:/x"), "host b:/x", 80, True, False),
        (held("host a:/x"), "host b:/x", 0, False, True),
        (held("host a:/x"), "host a:/x", 0, False, False),
        (held(""), "a:/x", 0, False, False),
    ],
)
def test_who_is_refused(tmp_path, marks, place, standing, was_member, is_refused):
    me = Mark(0, standing=standing, place=place)
    with pytest.raises(UserError, match="has its model at") if is_refused else nullcontext():
        require_own_place(me, marks, MembershipFile(tmp_path), was_member=was_member)


def test_an_override_from_before_the_run_does_not_turn_the_check_off(tmp_path):
    files = MembershipFile(tmp_path)
    files.override.touch()
    require_own_place(Mark(0, place="b:/x"), held("a:/x"), files, was_member=False)
    os.utime(files.override, (0, BEGAN - 1))
    with pytest.raises(UserError, match="has its model at"):
        require_own_place(Mark(0, place="b:/x"), held("a:/x"), files, was_member=False)


def test_the_host_is_named_only_outside_slurm(tmp_path, monkeypatch):
    monkeypatch.delenv("SLURM_CLUSTER_NAME", raising=False)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    assert place_of(tmp_path) == f"host {socket.gethostname()}:{tmp_path.resolve()}"
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    assert place_of(tmp_path) == str(tmp_path.resolve())
