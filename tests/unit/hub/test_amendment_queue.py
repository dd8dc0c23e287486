"""The hub keeps an operator's amendment until a slot adopts it, through restarts, and drops one that no longer fits."""

from dataclasses import replace
from unittest import mock

import pytest

from tests.helpers.hub_requests import a_hub, a_run, commit, merge
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core import amendment_queue
from torchtitan_diloco.hub.health import HubHealth
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_commands import AmendmentEntry
from torchtitan_diloco.outer.history.amendments import (
    LR,
    LR_SCALE,
    MOMENTUM,
    SYNC_EVERY,
    TOKENS,
    WEIGHTS,
    Amendment,
    at,
)
from torchtitan_diloco.outer.history.rollback import rollbacks_of, rolled_back
from torchtitan_diloco.store.hub_state import claim


def request(hub, changes, name="1"):
    return hub.request_amendment(AmendmentEntry(name, changes))


def fates(hub):
    return [entry.status for entry in hub.run.requests.listing(hub.run.amendments)]


def commit_with(hub, talkers, slot, **fields):
    """Commit a slot whose headers have ``fields``, each a list with one value per island."""
    for i, talker in enumerate(talkers):
        hub.announce(talker.member, replace(talker.header(slot), **{k: v[i] for k, v in fields.items()}))
    for talker in talkers:
        talker.send(slot)
    assert merge(hub)
    for talker in talkers:
        talker.take()


def test_a_request_from_before_the_first_join_survives_a_restart_and_is_adopted_once(tmp_path):
    hub = a_hub(store=FileStore(tmp_path))
    request(hub, {LR: 0.1, LR_SCALE: 0.5, WEIGHTS: [2]})
    hub.run.store.close()
    hub = a_hub(store=FileStore(tmp_path))
    talkers = a_run(hub)
    assert fates(hub) == ["pending"]
    changes = {LR: [0.7, 0.1], LR_SCALE: [1.0, 0.5], WEIGHTS: [{}, {"a": 2}]}
    for slot in range(3):
        commit(hub, talkers, slot)
        assert talkers[0].outcome(slot)["asked"] == ({} if slot else {"1": changes})
    hub.run.store.close()
    hub = a_hub(store=FileStore(tmp_path))
    assert hub.run.amendments == (Amendment("1", 2, changes),) and fates(hub) == ["adopted"]
    hub.run.store.close()


def test_a_failed_slot_leaves_the_request_pending():
    talkers = a_run(hub := a_hub())
    request(hub, {LR: 0.1})
    for talker in talkers:
        talker.say(0, finite=False)
    assert talkers[0].outcome(0)["status"] == "failed" and fates(hub) == ["pending"]
    commit(hub, talkers, 1)
    assert fates(hub) == ["adopted"]


def test_the_later_request_wins_even_if_the_clock_was_set_back():
    talkers = a_run(hub := a_hub())
    for name, scale in (("5", 0.5), ("3", 0.3), ("4", 0.2)):
        request(hub, {LR_SCALE: scale}, name)
    commit(hub, talkers, 0)
    assert at(hub.run.amendments, LR_SCALE, 1.0, 2) == 0.2


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({}, "changes nothing"),
        ({"optimizer.lr": 0.1}, "--lr-scale scales the inner learning rate"),
        ({"last_step": 1}, "cannot be changed in a live run"),
        ({LR_SCALE: 0}, "cannot be changed to 0"),
        ({LR: True}, "cannot be changed to True"),
        ({WEIGHTS: {"a": 1}}, "cannot be changed to"),
        ({WEIGHTS: [0]}, "cannot be changed to"),
        ({WEIGHTS: [1, 2]}, "each of the 1 "),
        ({MOMENTUM: 0}, "to or from 0"),
        ({TOKENS: 1000}, "only a run that has a token budget"),
        ({SYNC_EVERY: 1}, "give at least 2"),
        ({SYNC_EVERY: 5000}, "steps that are left"),
    ],
)
def test_a_request_that_does_not_fit_the_run_is_refused_at_once(changes, said):
    commit(hub := a_hub(), a_run(hub), 0)
    with pytest.raises(RequestError, match=said):
        request(hub, changes)
    assert fates(hub) == []


def test_a_request_that_turns_out_not_to_fit_is_an_alert_and_spares_the_others():
    hub = a_hub()
    request(hub, {TOKENS: 1000}, "1")
    request(hub, {LR: 0.1}, "2")
    commit(hub, a_run(hub), 0)
    assert fates(hub) == ["dropped", "adopted"]
    (health := HubHealth(hub.run, None, "")).check()
    assert "training.tokens = 1000 is dropped" in health.report().alerts["amend"]
    request(hub, {LR: 0.2}, "3")
    health.check()
    assert health.report().alerts == {}


@pytest.mark.parametrize(("second", "weights"), [("ba", {"b": 3, "a": 1}), ("ab", {})])
def test_weights_follow_the_order_of_the_sources_if_all_islands_have_the_same(second, weights):
    talkers = a_run(hub := a_hub())
    request(hub, {WEIGHTS: [3, 1]})
    commit_with(hub, talkers, 0, holds=[dict.fromkeys(order, "0-9") for order in ("ba", second)])
    assert at(hub.run.amendments, WEIGHTS, {}, 2) == weights
    assert fates(hub) == ["adopted" if weights else "dropped"]


def test_a_rollback_undoes_an_adopted_request_but_not_a_pending_one():
    commit(hub := a_hub(), talkers := a_run(hub), 0)
    target = hub.run.state.copy()
    request(hub, {LR: 0.1}, "1")
    commit(hub, talkers, 1)
    request(hub, {LR_SCALE: 0.5}, "2")
    target.rollbacks = rollbacks_of(rolled_back(target.describe(), 2, ()))
    hub.roll_back(target)
    assert fates(hub) == ["dropped", "pending"] and "a rollback has undone it" in hub.run.requests.notice


def test_a_request_does_not_outlive_the_run():
    talkers = a_run(hub := a_hub(), **{"training.steps": 4})
    last = hub.run.clock.slots - 1
    for slot in range(last):
        commit(hub, talkers, slot)
    request(hub, {LR: 0.1})
    for talker in talkers:
        talker.say(last, finite=False)
    assert hub.run.is_done and fates(hub) == ["dropped"]
    with pytest.raises(RequestError, match="the run is done"):
        request(hub, {LR: 0.1}, "2")


def test_a_finished_run_keeps_stages_for_when_it_is_lengthened():
    hub = a_hub()
    with mock.patch.object(type(hub.run), "is_done", True):
        request(hub, {"stages": [{"at_tokens": 5000, "weights": {"b": 2.0}}]})
    assert fates(hub) == ["pending"]


def test_pending_requests_are_bounded(monkeypatch):
    monkeypatch.setattr(amendment_queue, "MOST_PENDING", 1)
    request(hub := a_hub(), {LR: 0.1})
    with pytest.raises(RequestError, match="are pending"):
        request(hub, {LR: 0.2}, "2")


def test_stored_requests_are_neither_misread_nor_given_to_another_run(tmp_path):
    claim(tmp_path, "run", "run")
    request(a_hub(store=(store := FileStore(tmp_path))), {LR: 0.1})
    with pytest.raises(UserError, match="holds the hub's state of run run"):
        claim(tmp_path, "other", "other")
    (tmp_path / "amendments.json").write_text('[{"id": "1"')
    with pytest.raises(UserError, match=r"amendments\.json cannot be used"):
        a_hub(store=store)
    store.close()


def test_the_alert_names_each_dropped_request_and_survives_a_kill(tmp_path):
    hub = a_hub()
    request(hub, {TOKENS: 1000}, "1")
    request(hub, {TOKENS: 2000}, "2")
    commit(hub, a_run(hub), 0)
    for run in (hub.run, a_hub().run):
        (health := HubHealth(run, tmp_path, "")).check()
        assert all(f"= {n} is dropped" in health.report().alerts["amend"] for n in (1000, 2000))


@pytest.mark.parametrize(
    "plan",
    [
        {},
        [{"at_tokens": 0, "weights": {"a": 1}}],
        [{"at_tokens": 5, "weights": {"a": 0}}],
        [{"at_tokens": 5, "weights": [1]}],
        [{"at_tokens": 5, "weights": {"a": 1}, "lr": 1}],
        [{"at_tokens": 5, "weights": {"a": 1}}] * 2,
    ],
)
def test_malformed_stages_are_refused(plan):
    with pytest.raises(RequestError, match="stages cannot be changed to"):
        request(a_hub(), {"stages": plan})


def test_weights_follow_the_longest_list_if_an_island_lacks_an_optional_source():
    talkers = a_run(hub := a_hub())
    hub.run.spec = replace(hub.run.spec, settings={**hub.run.spec.settings, "data.shared": True})
    request(hub, {WEIGHTS: [3, 1]})
    commit_with(hub, talkers, 0, holds=[dict.fromkeys(order, "0-9") for order in ("b", "ba")])
    assert at(hub.run.amendments, WEIGHTS, {}, 2) == {"b": 3, "a": 1}
