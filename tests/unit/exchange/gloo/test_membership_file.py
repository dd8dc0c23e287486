"""The saved membership survives a restart, and a file that cannot be used never permits one."""

import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gloo.restart_files import MembershipFile
from torchtitan_diloco.outer.history.membership import SavedMembership
from torchtitan_diloco.outer.history.rollback import standing
from torchtitan_diloco.store.folder import IslandPaths

STORED = (
    b'{"format":1,"membership":{"term":0,"islands":{"0":{"version":1,"standing":0,"site":"lumi"},'
    b'"1":{"version":2,"standing":640,"site":""}}}}\n'
)


def test_format_1_is_written_and_read(tmp_path):
    saved = SavedMembership().admit(0, "lumi").admit(1).remove(1, 640)
    MembershipFile(tmp_path).write(saved)
    assert (tmp_path / IslandPaths.membership).read_bytes() == STORED
    assert MembershipFile(tmp_path).read() == saved


@pytest.mark.parametrize(
    "content", [b"", STORED[:60], b"\xff\0", b'{"format":1}', STORED.replace(b":2", b":-2")]
)
def test_a_damaged_file_makes_nobody_a_member(tmp_path, content, caplog):
    (tmp_path / IslandPaths.membership).write_bytes(content)
    file = MembershipFile(tmp_path)
    assert not file.read().members and file.is_damaged
    assert "is damaged" in caplog.text


def test_the_standing_after_a_rollback_is_kept_exactly(tmp_path):
    saved = SavedMembership().admit(0).admit(1).remove(1, standing(3, 641))
    MembershipFile(tmp_path).write(saved)
    assert MembershipFile(tmp_path).read() == saved


def test_a_newer_format_is_refused(tmp_path):
    (tmp_path / IslandPaths.membership).write_text('{"format": 2}')
    with pytest.raises(UserError, match="upgrade"):
        MembershipFile(tmp_path).read()


def test_islands_that_have_removed_each_other_are_both_members_again():
    both = SavedMembership().admit(0).admit(1)
    assert both.remove(0, 5).merged([both.remove(1, 5)]).members == {0, 1}
