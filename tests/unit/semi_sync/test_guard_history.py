"""What an island remembers about its deltas."""

import json
from dataclasses import asdict

import pytest
import torch

from tests.helpers.gossip import Recorder
from tests.unit.outer.test_outliers import delta, new
from torchtitan_diloco.config.schema.semi_sync import GuardConfig
from torchtitan_diloco.semi_sync.guard.deltas import DeltaGuard
from torchtitan_diloco.semi_sync.guard.loss import Verdict
from torchtitan_diloco.semi_sync.methods.gossip.guard import findings_in, largest_history


def report(guard, norm=1.0):
    return guard.report(0, norm, 10, 1, [torch.ones(400)])


def guard_after(norms, first_slot=0):
    guard = DeltaGuard(GuardConfig(), Recorder(), 1)
    for slot, norm in enumerate(norms, first_slot):
        guard.merged(0, slot, report(guard, norm))
    return guard


def test_a_gossip_joiner_paired_with_a_slow_island_is_excused_by_a_third():
    slow, joiner, third = (
        {"guard": asdict(each)} for each in (delta(0.1, ((0.1, 10),) * 8), new(1), delta(1))
    )
    assert [*findings_in({0: slow, 1: joiner})] == [1]
    largest = largest_history({0: slow, 1: joiner, 2: third})
    assert findings_in({0: slow | {"largest": largest}, 1: joiner}) == {}


def test_a_resumed_island_sends_the_same_report():
    guard, resumed = guard_after([1.0, 2.0, 3.0] * 4), guard_after([])
    resumed.restore(json.loads(json.dumps(guard.state())))
    assert report(resumed) == report(guard) and len(report(guard).history) == 8


def test_deltas_that_pass_after_a_rejection_do_not_raise_the_limit():
    guard = guard_after([1.0] * 3)
    guard.outlier(0, 3, report(guard, 50.0), "why", True, guard.resets)
    guard.merged(0, 4, report(guard, 4.9))
    assert report(guard).history == ((1.0, 10),) * 3


def test_a_jump_becomes_history_only_after_another_interval_with_a_healthy_loss():
    guard = DeltaGuard(GuardConfig(), Recorder(), 1, judges_loss=True)
    for slot, norm in enumerate([1.0, 1.0, 1.0, 50.0, 1.0, 40.0, 41.0]):
        guard.merged(0, slot, report(guard, norm))
    assert [norm for norm, _ in report(guard).history] == [1.0] * 4 + [41.0]


def test_the_loss_vouches_only_for_a_delta_below_the_weights():
    modes = [
        guard_after([]).report(0, norm, 10, 1, [torch.ones(400)], vouched=True).mode for norm in (19.0, 21.0)
    ]
    assert modes == ["off", "reject"]


@pytest.mark.parametrize(
    "norms, first_slot, kept",
    [([1.0] * 20, 0, True), ([1.0] * 12 + [50.0] * 8, 0, False), ([50.0] * 8, 12, False)],
    ids=["steady", "jumped", "joined"],
)
def test_a_rollback_keeps_only_a_history_whose_scale_predates_it(norms, first_slot, kept):
    guard = guard_after(norms, first_slot)
    guard.roll_back(10)
    assert bool(report(guard).history) == kept


@pytest.mark.parametrize(
    "judges_loss, between, exits", [(True, 3, True), (True, 4, False), (False, 31, True), (False, 32, False)]
)
def test_rejections_add_up_unless_the_island_contributes_in_between(judges_loss, between, exits):
    """That takes one sync interval, or eight if only the norm is judged."""
    guard = DeltaGuard(GuardConfig(max_rejections=2), Recorder(), 4, judges_loss)
    guard.risen(0, 0, Verdict("reject", outlier="why"))
    for slot in range(between):
        guard.merged(slot % 4, slot, report(guard))
    guard.risen(0, between, Verdict("reject", outlier="why"))
    assert bool(guard.error()) == exits
