"""Membership views, their epochs, and which views are accepted after a Lighthouse outage."""

from dataclasses import replace

import pytest

from tests.helpers.access import KEY
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import Peer, newest
from torchtitan_diloco.exchange.gloo.quorum_filter import RestartHold
from torchtitan_diloco.util.runtime import time


def peer(island: int, phase: str = "ready", incarnation: str = "first") -> Peer:
    return Peer(island, incarnation, "run", 0.0, phase, 0, "", "", 0, 0)


@pytest.mark.parametrize(
    "first, second, who",
    [
        ("ready", "joining", "a"),  # it may have been started with an id that is not its own
        ("joining", "joining", "a"),
        ("ready", "joining after a", "b"),  # which it has found dead
        ("lost", "joining", "b"),
        ("left", "left", "b"),
        ("ready", "ready", "b"),  # a was frozen when b was let in, and has thawed
        ("founder", "due", "a"),
    ],
)
def test_of_two_starts_of_an_island_the_first_counts_unless_it_was_away(
    first: str, second: str, who: str
) -> None:
    phase, _, before = second.partition(" after ")
    a = replace(peer(1, first, "a"), started=5.0)
    b = replace(peer(1, phase, "b"), started=7.0, succeeds=before)
    assert [p.incarnation for p in newest([b, peer(2), a])] == [who, "first"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


BOTH = [peer(0), peer(1)]


@pytest.fixture
def hold(clock: list[float]) -> RestartHold:
    """It has seen islands 0 and 1 in quorum 7."""
    hold = RestartHold(5.0)
    assert admits(hold, 7, *BOTH)
    return hold


def admits(hold: RestartHold, number: int, *peers: Peer, outages: int = 0, view: list[Peer] = BOTH) -> bool:
    hold.follow(number, frozenset(f"{p.island}:{p.incarnation}" for p in peers), outages)
    return hold.admits(list(peers), view)


def test_a_lighthouse_that_was_there_all_the_time_is_believed(hold: RestartHold) -> None:
    assert admits(hold, 8, peer(0))


@pytest.mark.parametrize("outages", [1, 0], ids=["its absence was noticed", "it was back at once"])
def test_a_new_lighthouse_that_knows_only_this_island_is_not_believed_until_the_others_had_time(
    hold: RestartHold, clock: list[float], outages: int
) -> None:
    assert not admits(hold, 1, peer(0), outages=outages)
    clock[0] += 4.9
    assert not admits(hold, 1, peer(0), outages=outages)
    clock[0] += 0.2
    assert admits(hold, 1, peer(0), outages=outages)
    assert hold.restarts == 1


def test_it_is_believed_as_soon_as_all_are_there_in_whatever_incarnation(hold: RestartHold) -> None:
    assert not admits(hold, 1, peer(0), outages=1)
    assert admits(hold, 2, peer(0), peer(1, incarnation="second"), outages=1)
    assert admits(hold, 3, peer(0), outages=1)  # from now on it is one like any other


def test_islands_that_had_left_are_not_waited_for(hold: RestartHold) -> None:
    assert admits(hold, 1, peer(0), outages=1, view=[peer(0), peer(1, phase="left"), peer(2, phase="lost")])


@pytest.mark.torchft
def test_an_epoch_that_an_island_has_left_does_not_come_again_with_it() -> None:
    members = Membership(
        "http://127.0.0.1:1", peer(0), heartbeat_interval_s=1.0, quorum_interval_s=1.0, on_change=len, key=KEY
    )
    first = members.next_epoch(BOTH)
    assert first is not None and first.islands() == (0, 1)
    assert members.next_epoch(BOTH) is None, "nothing is new"
    alone = members.next_epoch([peer(0)])
    assert alone is not None and alone.islands() == (0,)
    assert members.next_epoch([peer(0, "joining")]) is None, "nobody is ready"
    assert members.next_epoch(BOTH) is None and members._me.renewals == 1, "another is asked for"
    second = members.next_epoch([members._me, peer(1)])
    assert second is not None and second.islands() == (0, 1) and second.id != first.id
