"""The latest request for a setting wins, in whatever order the run's histories adopt the requests."""

from itertools import permutations

import pytest

from tests.helpers.gossip import Recorder
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.outer.budget import Budget, budgets_of
from torchtitan_diloco.outer.history.amendments import (
    BATCH_SCALE,
    LR,
    LR_SCALE,
    TOKENS,
    WEIGHTS,
    Amendment,
    adopt,
)
from torchtitan_diloco.outer.history.in_effect import repairs, requests_of, settings_in_effect, with_pending
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.semi_sync.live_config import LiveConfig
from torchtitan_diloco.store.amendment_requests import ask, ask_again, asked, take_back

CLOCK = SlotClock(10, 1000, 1)
OLDER = Amendment("1", 4, {LR_SCALE: [1.0, 0.5]})
NEWER = Amendment("2", 6, {LR_SCALE: [1.0, 0.1]})


@pytest.fixture
def live(tmp_path):
    trace = Recorder()
    trace.folder = tmp_path / "island-0"
    trace.folder.mkdir()
    return LiveConfig(SemiSyncConfig(), trace)


def test_an_amended_setting_ignores_the_file_from_its_slot_on():
    agreed = [Amendment("1", 4, {LR: [0.7, 0.3]})]
    assert [settings_in_effect({LR: 0.9}, agreed, slot)[LR] for slot in (3, 4)] == [0.7, 0.3]
    assert settings_in_effect({LR: 0.9}, ()) == {LR: 0.9, LR_SCALE: 1.0, WEIGHTS: {}, BATCH_SCALE: 1}


@pytest.mark.parametrize("in_file, expected", [(1000, 500), (1001, 1001), (800, 800), (400, 500)])
def test_only_a_new_and_higher_budget_in_a_file_replaces_an_amended_one(in_file, expected):
    agreed = adopt(adopt((), Budget(1000).request(()), 1), {"1": {TOKENS: [1000, 500]}}, 5)
    assert settings_in_effect({TOKENS: in_file}, agreed)[TOKENS] == expected


@pytest.mark.parametrize("order", list(permutations("123")))
def test_requests_that_pass_each_other_on_the_way_end_with_the_latest(order):
    agreed = ()
    for slot, name in enumerate(order):
        agreed = adopt(agreed, {name: {LR_SCALE: [1.0, float(name)]}}, slot)
    agreed = adopt(agreed, repairs(agreed), 9)
    assert settings_in_effect({}, agreed)[LR_SCALE] == 3 and not repairs(agreed)


def test_an_inherited_amendment_is_no_later_request(live):
    live.restore((Amendment(f"inherited-{LR_SCALE}", 0, {LR_SCALE: [1.0, 0.5]}),))
    ask(live._trace.folder, "1", {LR_SCALE: 0.1})
    assert live.wanted(3, CLOCK, []) == {"1": {LR_SCALE: [0.5, 0.1]}}


def test_a_waiting_request_keeps_only_the_settings_that_no_later_one_has_changed(live):
    ask(live._trace.folder, "0", {LR_SCALE: 0.9})
    ask(live._trace.folder, "1", {LR_SCALE: 0.5, LR: 0.3})
    live.restore((NEWER,))
    assert live.wanted(8, CLOCK, []) == {"1": {LR: [SemiSyncConfig().outer.lr, 0.3]}}
    (error,) = live._trace.events
    assert error["id"] == "0" and "has adopted a later request" in error["message"]
    assert settings_in_effect({}, with_pending((NEWER,), {"1": {LR_SCALE: 0.5}}))[LR_SCALE] == 0.1


def test_the_replaced_amendment_of_a_lost_history_is_dropped_without_an_error(live):
    ask(live._trace.folder, OLDER.id, {LR_SCALE: 0.5})
    live.restore((OLDER,))
    live.follow((NEWER,))
    assert live.wanted(8, CLOCK, []) == {}
    assert [event["event"] for event in live._trace.events] == ["amend"]


def test_another_history_gets_the_weights_by_source_and_a_withdrawn_request_stays_so(live):
    folder = live._trace.folder
    requests = requests_of([Amendment("3", 4, {WEIGHTS: [{}, {"b": 3.0, "a": 1.0}]})])
    ask_again(folder, requests, ())
    assert live.wanted(8, CLOCK, ["a", "b"]) == {"3": {WEIGHTS: [{}, {"a": 1.0, "b": 3.0}]}}
    take_back(folder.parent, "3")
    ask_again(folder, requests, ())
    assert asked(folder) == {}


def raised(agreed, tokens):
    return adopt(agreed, Budget(tokens).request(agreed), len(agreed))


@pytest.mark.parametrize("is_own", [False, True], ids=["from a mark", "requested here"])
@pytest.mark.parametrize(
    "known, tokens, is_carried", [(1000, 800, False), (2000, 800, True), (1000, 3000, True)]
)
def test_a_lost_budget_yields_to_a_higher_one_in_a_file_that_it_did_not_know(
    live, is_own, known, tokens, is_carried
):
    folder = live._trace.folder
    first = raised((), 1000)
    lost = adopt(raised(first, known), {"1": {TOKENS: [known, tokens]}}, 5)
    if is_own:
        ask(folder, "1", {TOKENS: tokens})
    ask_again(folder, requests_of(lost), raised(first, 2000), [budgets_of(lost)])
    assert asked(folder) == ({"1": {TOKENS: tokens}} if is_carried else {})


def test_no_repair_undoes_a_later_budget_in_a_file():
    agreed = adopt(raised((), 1000), {"2": {TOKENS: [1000, 800]}}, 1)
    agreed = adopt(agreed, {"1": {TOKENS: [1000, 900]}}, 2)
    assert repairs(agreed) and not repairs(raised(agreed, 2000))
