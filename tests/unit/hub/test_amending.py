"""The hub applies amended settings, also after a restart."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.helpers.hub_requests import Talker, a_hub, a_run, commit, merge, spec_of
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.history.amendments import LR, SYNC_EVERY, Amendment
from torchtitan_diloco.outer.quorum import Header

ASKED = {"1-a": {SYNC_EVERY: [4, 2000], LR: [0.7, 0.1]}}
AGREED = Amendment("1-a", 2, ASKED["1-a"])  # there are two fragments


def a_changed_run(hub: Hub) -> list[Talker]:
    """Island 1 asks for it in slot 0."""
    talkers = a_run(hub)
    for talker in talkers:
        hub.announce(talker.member, replace(talker.header(0), asked=ASKED if talker.member.island else {}))
    for talker in talkers:
        talker.send(0)
    assert merge(hub)
    for talker in talkers:
        assert talker.outcome(0)["asked"] == ASKED
        talker.take()
    return talkers


def test_the_hub_adopts_what_an_island_asks_for_and_counts_slots_by_it(tmp_path: Path) -> None:
    hub = a_hub(store=FileStore(tmp_path))
    talkers = a_changed_run(hub)
    assert hub.run.state is not None and hub.run.state.amendments == (AGREED,)
    assert [talker.state.amendments for talker in talkers] == [(AGREED,), (AGREED,)]
    # Slots 0 and 1 after 2 steps each, then one every 1000 of 4000 steps, and two at the end.
    slots = spec_of().clock().amended([AGREED]).slots
    assert slots == 2 + 3 + 2
    with pytest.raises(RequestError, match=f"the run has {slots} slots; slot {slots} is out of range"):
        talkers[0].say(slots)
    for slot in range(1, 4):
        commit(hub, talkers, slot)
    hub.run.store.close()

    again = a_hub(store=FileStore(tmp_path))
    assert again.run.state is not None and again.run.state.amendments == (AGREED,)
    assert again.handshake.step == spec_of().clock().amended([AGREED]).due(3) == 2004
    again.run.store.close()


def test_an_island_may_join_with_the_old_or_the_new_value_but_not_with_other_settings() -> None:
    hub = a_hub()
    a_changed_run(hub)
    for island, every in ((2, 4), (3, 2000), (4, 9)):
        Talker(hub, island).enter(**{SYNC_EVERY: every})
    with pytest.raises(RequestError, match=r"semi_sync.outer.momentum: 0.5 here, 0.9 in the run$"):
        Talker(hub, 5).enter(**{SYNC_EVERY: 2000, "semi_sync.outer.momentum": 0.5})


@pytest.mark.parametrize(
    "asked",
    [
        {"1-a": {}},
        {"1-a": {SYNC_EVERY: 5}},
        {"1-a": {SYNC_EVERY: [4, 0]}},
        {"1-a": {SYNC_EVERY: [4, 5.0]}},
        {"1-a": {"semi_sync.outer.momentum": [0.9, 0]}},
        {"1-a": {"training.steps": [1, 2]}},
        {"1-a": 3},
        3,
    ],
    ids=str,
)
def test_header_with_an_invalid_amendment_is_malformed(asked: object) -> None:
    header = Talker(a_hub(), 0).header(0).to_json()
    assert Header.from_json({k: v for k, v in header.items() if k != "asked"}).asked == {}
    with pytest.raises(ValueError, match=r"\w"):
        Header.from_json(header | {"asked": asked})
