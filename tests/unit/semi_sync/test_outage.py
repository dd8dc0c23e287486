"""Islands keep training during a coordinator outage, and keep that progress afterwards."""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch

from tests.golden.turns import TurnsTransport
from tests.helpers.restored_islands import BOTH, Learner, network, together
from torchtitan_diloco.config.schema.diloco import CodecConfig, OuterConfig, SemiSyncConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Joined, Outcome
from torchtitan_diloco.outer.outage import Outage
from torchtitan_diloco.outer.outcome import IDLE, Receipt, Receipts
from torchtitan_diloco.semi_sync import streaming_gateway
from torchtitan_diloco.semi_sync.pending import Content, SyncState

MEAN = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)


class Hub:
    """away: outcomes do not come, though the slots may have been settled. asked: how often one was waited for meanwhile.
    forgets: island 0 finds one slot gone when it asks again, and has to take the state to which that has led."""

    def __init__(self) -> None:
        self.away = self.forgets = False
        self.asked = 0


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Hub:
    hub, result = Hub(), TurnsTransport.result

    def answer(transport: TurnsTransport, slot: int, timeout_s: float) -> Outcome | None:
        if not hub.away:
            outcome = result(transport, slot, timeout_s)
            if outcome is not None and hub.forgets and transport.me.island == 0:
                hub.forgets = False
                return Outcome(slot, "behind", reason="the run is past the slot")
            return outcome
        hub.asked += 1
        transport._hand_over()
        return None

    monkeypatch.setattr(TurnsTransport, "result", answer)
    monkeypatch.setattr(streaming_gateway, "EMPTY_SLOTS_S", 0.0)  # no time passes between turns
    monkeypatch.setattr(TurnsTransport, "is_cut_off", property(lambda _: hub.away), raising=False)
    monkeypatch.setattr(TurnsTransport, "fastest_peer", lambda *_: None)
    return hub


def founded(folder: Path, config: SemiSyncConfig) -> tuple[Callable[[int], None], list[Learner]]:
    """Two islands, whose parameters grow by 1 and 3 in each inner step; the call has both train to a step."""
    turns = network()
    learners = [Learner(i, folder, turns, drift=1.0 + 2 * i, config=config) for i in BOTH]
    for learner in learners:
        learner.join()
    turns.net.run(1.0)
    return lambda until: together(turns, *(partial(learner.train, until) for learner in learners)), learners


def values(learner: Learner, fragment: int = 0) -> float:
    return float(list(learner.model.parameters())[fragment].detach()[0])


def test_what_is_learnt_after_a_result_was_due_stays_on_top_of_it(hub: Hub, tmp_path: Path) -> None:
    """H = 4, tau = 1: slot 0 is sent at step 4 and due at 5, where the islands have 5 and 15."""
    config = SemiSyncConfig(sync_every=4, overlap=1, num_islands=2, outer=MEAN)
    train, (a, b) = founded(tmp_path, config)
    train(4)
    hub.away = True
    train(11)
    assert [values(a), values(b)] == [11.0, 33.0], "they have trained on"
    assert a.method.next_slot == b.method.next_slot == 1, "its fragment is not sent a second time"
    hub.away = False
    train(12)
    # Slot 0: (4 + 12) / 2 = 8, and on top of it what followed step 5: 7 and 21. Slot 1 sends that: 8 + 14 = 22.
    assert [values(a), values(b)] == [22.0, 22.0]
    (first, second) = a.events("round")[:2]
    assert (first["tokens"], second["tokens"]) == (2 * 4 * 10, 2 * 7 * 10)
    train(40)
    assert torch.equal(a.outer.states[0].anchor, b.outer.states[0].anchor)
    assert [event["committed"] for event in a.events("round")].count(False) == 1, (
        "that of step 12, without steps"
    )


def test_it_does_so_too_where_the_result_has_to_be_taken_as_the_run_s_state(hub: Hub, tmp_path: Path) -> None:
    config = SemiSyncConfig(sync_every=8, fragments=2, overlap=1, num_islands=2, outer=MEAN)
    train, (a, b) = founded(tmp_path, config)
    train(4)
    hub.away = True
    train(6)
    hub.away, hub.forgets = False, True
    together(b.turns, partial(b.train, 7))  # it has the result before the other asks
    together(a.turns, partial(a.train, 7))
    assert not hub.forgets and [e["version"] for e in a.events("heal")] == [1]
    assert a.steps == [1, 2, 3, 4, 5, 6, 7], "no step is made again"
    assert [values(a), values(b)] == [8.0 + 2, 8.0 + 6], (
        "slot 0: (4 + 12) / 2, and two steps since it was due"
    )
    assert a.method.loop.counters.steps == b.method.loop.counters.steps == [2, 7]


SPARSE = CodecConfig(wire="topk_2bit", error_feedback=True)


def overdue_with_residual(hub: Hub, folder: Path, codec: CodecConfig) -> list[Learner]:
    """Return two islands with equal residuals at step 14, where the result of fragment 0's second slot is overdue."""
    config = SemiSyncConfig(sync_every=8, fragments=2, overlap=1, num_islands=2, outer=MEAN, codec=codec)
    train, learners = founded(folder, config)
    for learner in learners:
        learner.drift = torch.tensor([0.3, -1.1, 0.7, 2.3, 0.01, -0.4])
    train(12)
    hub.away = True
    train(14)
    hub.away = False
    return learners


def residual(learner: Learner) -> torch.Tensor:
    return learner.method.loop.session.wire.residuals()["residual.0"]


@pytest.mark.parametrize(
    ("codec", "merged", "expected"),
    [
        (SPARSE, True, "updated"),
        (SPARSE, False, "unchanged"),
        (CodecConfig(wire="int4", error_feedback=True, error_decay=0.9), True, "updated"),
        (CodecConfig(wire="int4", error_feedback=True), True, "zero"),
    ],
)
def test_the_residual_after_a_heal_that_fetches_an_overdue_result(
    codec, merged, expected, hub, tmp_path, monkeypatch
):
    a, b = overdue_with_residual(hub, tmp_path, codec)
    heal, receipts, before = TurnsTransport.heal, Receipts(0, (Receipt(2, 2, merged),)), residual(a)
    monkeypatch.setattr(TurnsTransport, "heal", lambda *given: replace(heal(*given), receipts=receipts))
    hub.forgets = True
    together(b.turns, partial(b.train, 15))
    together(a.turns, partial(a.train, 15))
    assert a.events("heal") and before.any() and not torch.equal(before, residual(b))
    cases = {"updated": residual(b), "unchanged": before, "zero": torch.zeros_like(before)}
    assert torch.equal(residual(a), cases[expected])
    together(a.turns, partial(a.train, 21), partial(b.train, 21))
    assert a.outer.states[0].version == 3


@pytest.mark.parametrize("then", ["retry", "pause"])
def test_an_overdue_slot_that_no_heal_settles_can_be_encoded_again(then, hub, tmp_path, monkeypatch):
    a, _ = overdue_with_residual(hub, tmp_path, SPARSE)
    before, method = residual(a), a.method
    monkeypatch.setattr(TurnsTransport, "result", lambda _, slot, timeout_s: Outcome(slot, "behind"))
    monkeypatch.setattr(TurnsTransport, "heal", lambda *_: Joined(14))
    monkeypatch.setattr(TurnsTransport, "offer", lambda *_: None)
    if then == "retry":
        method.syncs.retry_s = 0
        method.settle(method.syncs.await_result(method.loop.flights[0], 14, at_once=True), 14, 0.0)
    else:
        method.pause()
        method.send(2)
    (flight,) = method.loop.flights
    flight.submission.offered.result()  # raises if the earlier proposal is still open
    assert flight.slot == 2 and torch.equal(residual(a), before)


@pytest.mark.parametrize("alpha", [0.0, 0.5])
def test_a_late_result_leads_to_where_it_would_have_led_in_time(
    alpha: float, hub: Hub, tmp_path: Path
) -> None:
    """Inner steps here do not depend on the weights, so these are the same as in a run without an outage."""
    config = SemiSyncConfig(sync_every=8, fragments=2, overlap=1, mix_alpha=alpha, num_islands=2, outer=MEAN)
    ends = []
    for away in (False, True):
        train, learners = founded(tmp_path / str(away), config)
        train(4)
        hub.away = away
        train(10)  # both fragments are overdue
        hub.away = False
        train(11)
        ends.append([values(learner, i) for learner in learners for i in range(2)])
        steps = [
            (learner.method.loop.counters.steps, learner.method.loop.counters.tokens) for learner in learners
        ]
        assert steps == [([6, 2], [60, 20])] * 2
    assert ends[0] == ends[1]


def test_with_one_fragment_and_no_overlap_training_waits(hub: Hub, tmp_path: Path) -> None:
    """Shards change hands at slots there: what an island read meanwhile, others would read again."""
    train, learners = founded(tmp_path, SemiSyncConfig(sync_every=4, num_islands=2, outer=MEAN))
    train(3)
    hub.away = True

    def come_back() -> None:
        while hub.asked < 20:
            learners[0].turns.hand_over()
        assert [values(learner) for learner in learners] == [4.0, 12.0]
        hub.away = False

    together(learners[0].turns, come_back, *(partial(learner.train, 5) for learner in learners))
    assert [values(learner) for learner in learners] == [8.0 + 1.0, 8.0 + 3.0]


def test_the_run_s_last_results_are_waited_for(hub: Hub, tmp_path: Path) -> None:
    turns = network()
    config = SemiSyncConfig(sync_every=4, overlap=1, num_islands=2, outer=MEAN)
    learners = [Learner(i, tmp_path, turns, drift=1.0 + 2 * i, config=config, steps_of_run=10) for i in BOTH]
    for learner in learners:
        learner.join()
    turns.net.run(1.0)
    together(turns, *(partial(learner.train, 4) for learner in learners))
    hub.away = True

    def come_back() -> None:
        while hub.asked < 100:
            turns.hand_over()
        assert [len(learner.steps) for learner in learners] == [10, 10]
        hub.away = False

    together(turns, come_back, *(partial(learner.train, 10) for learner in learners))
    assert all(learner.method.complete() for learner in learners)
    assert values(learners[0]) == values(learners[1]) == 8.0 + 10.0


def test_weights_that_are_not_finite_are_thrown_away_though_a_result_is_overdue(
    hub: Hub, tmp_path: Path
) -> None:
    config = SemiSyncConfig(sync_every=4, fragments=2, overlap=1, num_islands=2, outer=MEAN)
    train, (a, b) = founded(tmp_path, config)
    train(2)
    hub.away = True
    train(5)
    with torch.no_grad():
        for parameter in a.model.parameters():
            parameter.fill_(float("nan"))
    train(7)
    hub.away = False
    train(20)
    for fragment in range(2):
        assert torch.equal(a.outer.states[fragment].anchor, b.outer.states[fragment].anchor)
        assert torch.isfinite(a.outer.states[fragment].anchor).all()
        assert torch.isfinite(torch.tensor(values(a, fragment)))


PACED = SemiSyncConfig(sync_every=4, num_islands=2, outer=MEAN, keep_pace=True)


def ahead_after_outage(hub: Hub, folder: Path, config: SemiSyncConfig = PACED) -> list[Learner]:
    """Return islands at steps 10 and 7. Slot 0 has led to 8, and island 0 has yet to apply that and to send slot 1."""
    train, (a, b) = founded(folder, config)
    train(3)
    hub.away = True
    together(a.turns, partial(a.train, 10), partial(b.train, 4))
    hub.away = False
    together(b.turns, partial(b.train, 7))
    return [a, b]


@pytest.mark.parametrize("codec", [CodecConfig(), CodecConfig(wire="bf16", error_feedback=True)])
def test_an_island_that_is_past_a_slot_postpones_it_for_all(codec, hub, tmp_path):
    a, b = ahead_after_outage(hub, tmp_path, replace(PACED, codec=codec))
    together(a.turns, partial(a.train, 11), partial(b.train, 8))
    assert [values(a), values(b)] == [8.0 + 7, 8.0 + 4 * 3], (
        "neither has the other's progress on top of its own"
    )
    together(a.turns, partial(a.train, 13), partial(b.train, 13))
    merged = [(each["participants"], each["tokens"]) for each in a.events("round")]
    assert merged == [([0, 1], 80), ([], 0), ([0, 1], 160)], "every step is merged once"
    assert [values(a), values(b)] == pytest.approx([8 + (8 + 24) / 2 + 1, 8 + (8 + 24) / 2 + 3], abs=0.1)
    assert not any(each.method.loop.token_account.counts().lost for each in (a, b))
    assert not b.method.loop.failure_limit.count


def with_an_ignored_postponement(hub: Hub, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Learner:
    """Return island 0 at 15, whose postponement is overdue. Island 1 has merged alone, as if the other were away."""
    a, b = ahead_after_outage(hub, folder)
    offer = TurnsTransport.offer
    monkeypatch.setattr(
        TurnsTransport,
        "offer",
        lambda self, header, *more: offer(self, replace(header, postpones=False), *more),
    )
    together(a.turns, partial(a.train, 11), partial(b.train, 8))
    assert [flight.content for flight in a.method.loop.flights] == [Content.POSTPONEMENT]
    assert [values(a), values(b)] == [15.0, 20.0]
    return a


@pytest.mark.parametrize("state", [SyncState.OVERDUE, SyncState.OPEN])
def test_a_heal_averages_the_outage_with_a_result_that_was_merged_without_it(
    state, hub, tmp_path, monkeypatch
):
    a = with_an_ignored_postponement(hub, tmp_path, monkeypatch)
    monkeypatch.setattr(TurnsTransport, "outage_of_peers", lambda _: Outage(passed=12))
    a.method.loop.flights[0].state = state  # the first poll may find the island behind
    hub.forgets = True
    together(a.turns, partial(a.train, 12))
    assert a.events("heal") and values(a) == (16.0 + 20.0) / 2
    assert not a.method.loop.token_account.counts().lost


@pytest.mark.parametrize("peer_step", [7, 8], ids=["withdrawn", "postponed"])
def test_a_stop_during_an_empty_sync_keeps_all_progress(peer_step, hub, tmp_path):
    a, b = ahead_after_outage(hub, tmp_path)
    together(a.turns, partial(a.train, 11), partial(b.train, peer_step))
    a.method.setup.trace.step = a.step
    together(a.turns, a.method.pause)
    assert values(a) == 8.0 + 7 and a.method.loop.counters.steps == [7]
    assert not a.method.loop.flights and a.method.next_slot == a.outer.slot


def test_an_outage_s_delta_is_averaged_and_stays_out_of_the_momentum(hub, tmp_path):
    outer = OuterConfig(lr=0.5, momentum=0.5, nesterov=False)
    train, (a, b) = founded(tmp_path, replace(PACED, outer=outer))
    train(3)
    hub.away = True
    train(18)
    hub.away = False
    train(21)
    before, carried = (each for each in a.events("round") if each["committed"])
    assert (before["tokens"], carried["tokens"]) == (2 * 4 * 10, 2 * 16 * 10)
    state = a.outer.states[0]
    # Slot 0 has the mean delta 8, of which the outer step takes half. The islands then gain 16 and 48.
    assert state.anchor[0] == 4.0 + 32.0 and abs(state.momentum[0]) == 8.0
    assert state.digest == b.outer.states[0].digest


def test_a_carried_result_is_averaged_with_an_island_that_had_sent_its_slot_before_the_outage(
    hub, tmp_path, monkeypatch
):
    """Without empty slots, as with a spool, the first late slot carries the outage of the island that is a slot behind."""
    monkeypatch.setattr(TurnsTransport, "is_prompt", False)
    train, (a, b) = founded(tmp_path, PACED)
    train(3)
    hub.away = True
    train(4)
    hub.away = False
    together(a.turns, partial(a.train, 7))  # only island 0 gets the result of slot 0, which is 8
    hub.away = True
    train(18)
    hub.away = False
    together(b.turns, partial(b.train, 19), partial(a.train, 19))
    carried = a.events("round")[1]
    assert carried["tokens"] == (4 + 15) * 10
    # Their sum would have taken island 0 past the anchor, which holds most of island 1's 45.
    anchor = 8 + (4 * 4 + 15 * 45) / 19
    assert carried["participants"] == [0, 1] and 23 < values(a) <= anchor + 1e-3


def test_islands_wait_once_a_tenth_of_the_run_is_unmerged(hub, tmp_path):
    turns = network()
    learner = Learner(0, tmp_path, turns, config=replace(PACED, num_islands=1), steps_of_run=300)
    learner.join()
    hub.away = True

    def come_back() -> None:
        while hub.asked < 200:
            turns.hand_over()
        assert len(learner.steps) == 4 + 30
        hub.away = False

    together(turns, come_back, partial(learner.train, 50))
    assert len(learner.steps) == 50


def test_an_outage_s_empty_slots_and_skipped_steps_are_explained(hub, tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    a, b = ahead_after_outage(hub, tmp_path)
    monkeypatch.setattr(TurnsTransport, "outage_of_peers", lambda _: Outage(passed=13))
    together(a.turns, partial(a.train, 20), partial(b.train, 20))
    assert "island 1 skips steps 9 to 13" in caplog.text
    assert "slot 1 has nothing to merge: a later slot carries" in caplog.text


def test_empty_slots_do_not_end_a_series_of_failed_ones(hub, tmp_path, monkeypatch):
    learner = Learner(0, tmp_path, network(), config=replace(PACED, num_islands=1, max_failed_slots=2))
    learner.join()

    def fail_slowly(_: TurnsTransport, slot: int, timeout_s: float) -> Outcome | None:
        (flight,) = learner.method.loop.flights
        if flight.is_empty:
            return Outcome(slot, "failed", **IDLE._asdict())
        is_over = learner.step >= flight.apply_at + 7
        return Outcome(slot, "failed", reason="timed out") if is_over else None

    monkeypatch.setattr(TurnsTransport, "offer", lambda *_: None)
    monkeypatch.setattr(TurnsTransport, "result", fail_slowly)
    monkeypatch.setattr(TurnsTransport, "is_stuck", lambda *_: True)
    with pytest.raises(UserError, match="max_failed_slots"):
        learner.train(40)
