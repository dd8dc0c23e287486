"""Acquiring, waiting for and losing an island's membership entry."""

from pathlib import Path

import pytest

from tests.helpers.hub_requests import Clock
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.membership import MemberEntry, Membership, Phase
from torchtitan_diloco.hub.storage.island_records import IncarnationLog
from torchtitan_diloco.hub.storage.store import Fenced, FileStore
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths

OLD, NEW = Member(0, "old"), Member(0, "new")


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def membership(clock: Clock) -> Membership:
    return Membership(5.0, 600.0, clock)


def test_silence_beyond_the_lease_ends_membership(membership: Membership, clock: Clock) -> None:
    membership.take(OLD)
    clock.t += 4.9
    membership.heartbeat(OLD, 0.0)
    clock.t += 5.0
    assert membership.expired() == []
    clock.t += 0.1
    (lost,) = membership.expired()
    assert lost.phase is Phase.LOST and "hub.heartbeat_timeout_s" in lost.why
    assert membership.expired() == []
    with pytest.raises(RequestError, match="dropped from the run: no heartbeat") as refusal:
        membership.heartbeat(OLD, 0.0)
    assert refusal.value.kind == "stranger"


def test_an_island_that_beats_but_does_not_train_is_given_up(membership: Membership) -> None:
    membership.take(OLD)
    membership.heartbeat(OLD, 601.0)
    (lost,) = membership.expired()
    assert "its training loop stopped moving (hub.hang_timeout_s = 600)" in lost.why


def test_a_second_live_copy_is_refused(membership: Membership, clock: Clock) -> None:
    membership.take(OLD)
    for _ in range(5):  # it cannot be told from one that has just died, for as long as the lease
        assert "old of island 0 to leave" in str(membership.take(NEW))
        clock.t += 1.0
        membership.heartbeat(OLD, 0.0)
    clock.t += 1.0
    membership.heartbeat(OLD, 0.0)
    with pytest.raises(
        RequestError, match="old of island 0 is in the run and alive; give each island its own"
    ):
        membership.take(NEW)
    assert membership[OLD].phase is Phase.JOINING


def test_a_dead_incarnation_is_replaced(membership: Membership, clock: Clock) -> None:
    membership.take(OLD)
    assert isinstance(membership.take(NEW), str)
    clock.t += 5.1
    membership.expired()
    entry = membership.take(NEW)
    assert isinstance(entry, MemberEntry) and entry.member == NEW
    with pytest.raises(RequestError, match="new of island 0, which is newer than this one"):
        membership.take(OLD)
    with pytest.raises(RequestError, match="has not joined"):
        membership.heartbeat(OLD, 0.0)


@pytest.mark.parametrize("reason, phase", [("done", Phase.LEFT), ("failure", Phase.LOST)])
def test_who_has_left_may_come_again_and_be_replaced_at_once(
    membership: Membership, reason: str, phase: Phase
) -> None:
    membership.take(OLD)
    assert membership.leave(OLD, reason).phase is phase
    with pytest.raises(RequestError, match=f"dropped from the run: {reason}"):
        membership.leave(OLD, reason)
    assert isinstance(membership.take(NEW), MemberEntry)


def test_slots_wait_for_members_from_their_first_slot_on_and_for_initial_members(
    membership: Membership,
) -> None:
    for island, phase, first, founder in (
        (0, Phase.MEMBER, 0, False),
        (1, Phase.MEMBER, 7, False),
        (2, Phase.JOINING, 0, False),
        (3, Phase.JOINING, 0, True),
    ):
        entry = membership.take(Member(island, "a"))
        assert isinstance(entry, MemberEntry)
        entry.phase, entry.first, entry.initial = phase, first, founder
    assert membership.awaited(6) == [0, 3]
    assert membership.awaited(7) == [0, 1, 3]


def test_a_hub_that_is_restarted_still_knows_who_was_replaced(tmp_path: Path, clock: Clock) -> None:
    first = FileStore(tmp_path)
    membership = Membership(5.0, 600.0, clock, first.incarnations)
    membership.take(OLD)
    membership.leave(OLD, "drain")
    membership.take(NEW)
    second = FileStore(tmp_path)
    after = Membership(5.0, 600.0, clock, second.incarnations)
    with pytest.raises(RequestError, match="new of island 0, which is newer than this one"):
        after.take(OLD)
    assert isinstance(after.take(NEW), MemberEntry)
    with pytest.raises(Fenced):  # the earlier hub does not write over what the later one knows
        membership.incarnations.end(NEW)
    for store in (first, second):
        store.close()


def test_a_damaged_list_of_starts_is_named_with_the_remedy(tmp_path: Path) -> None:
    for content in ("{", "[1]", '{"0": 5}'):
        (tmp_path / HubPaths.incarnations).write_text(content)
        with pytest.raises(UserError, match=f"{HubPaths.incarnations} is damaged; remove it"):
            IncarnationLog(tmp_path)
