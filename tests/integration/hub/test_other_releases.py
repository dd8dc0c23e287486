"""Real islands and hubs of earlier releases beside those of this checkout."""

import subprocess
import sys
from functools import cache
from unittest import mock

import pytest

from harness import real_run
from harness.real_run import local_run, offline, write_config
from harness.releases import extract
from torchtitan_diloco.observe.tape import has_bounded_leases, has_fused_rda

RELEASES = {"0.3.0": "20a7717", "0.7.0": "9ec6c6a7", "0.9.0": "b2b770fb"}

pytestmark = pytest.mark.titan03  # releases before 0.3.0 do not support TorchTitan 0.4


@pytest.fixture(scope="module")
def package_of(tmp_path_factory):
    """Return a function that unpacks a release's package from the git history, once."""
    return cache(lambda release: unpack(RELEASES[release], tmp_path_factory.mktemp("released")))


def unpack(commit, folder):
    try:
        extract(commit, "torchtitan_diloco", folder)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a history that includes {commit}")
    # An installed copy of the package must not take precedence.
    found = subprocess.check_output(
        [sys.executable, "-c", "import torchtitan_diloco; print(torchtitan_diloco.__file__)"],
        cwd=folder.parent,
        env=offline() | {"PYTHONPATH": str(folder)},
        text=True,
    )
    assert found.startswith(str(folder))
    return folder


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_3_with_rda_replays(package_of, corpus, tmp_path):
    """The result is sent as float32, so that any other rounding of RDA would change the digests."""
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--semi_sync.fragments=2", "--semi_sync.merge.method=rda",
        "--semi_sync.codec.wire=int4", "--semi_sync.codec.result=fp32", "--model.n_layers=1", "--training.steps=20",
        "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.3.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    assert any(len(event["participants"]) == 2 for event in old.events(0, "round"))
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_fused_rda(str(new.path))


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_7_with_leases_beyond_the_budget_replays(package_of, corpus, tmp_path):
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--data.assignment=elastic", "--model.n_layers=1",
        "--training.tokens=5000", "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.7.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_bounded_leases(str(new.path), 0)
