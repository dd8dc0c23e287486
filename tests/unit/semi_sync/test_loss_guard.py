"""When an island compares its loss with the anchors', and what follows."""

import math
import random
from types import SimpleNamespace

import pytest
import torch

from torchtitan_diloco.config.schema.guard import GuardConfig
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.semi_sync.loss_guard import LossGuard, has_risen

H = 10


class Scripted:
    """An island after 40 steps at a loss of 3, whose comparisons return the given losses."""

    def __init__(self, steps=40, state=None):
        config = SimpleNamespace(guard=GuardConfig())
        setup = SimpleNamespace(
            config=config, group=IslandGroup(), losses=self, judges_loss=True, rollback_rewarm_steps=0
        )
        self.weight = torch.zeros(1)
        setup.replica = SimpleNamespace(tensors=lambda moments: [self.weight])
        self.guard, self.step, self.pending, self.compared = LossGuard(setup), 0, [], 0
        self.guard.restore(state)
        for _ in range(steps // H):
            self.train([3.0] * H)

    def train(self, losses, own=3.0, anchors=3.0, rate=1.0, can_wait=True):
        self.answer = own, anchors
        self.pending, self.step = [(loss, rate) for loss in losses], self.step + len(losses)
        for _ in losses:
            self.guard.count_step()
        return self.guard.check(self.step, H, can_wait)

    def take(self):
        pending, self.pending = self.pending, []
        return pending

    def compare(self, steps):
        self.compared += 1
        return [[loss] * steps for loss in self.answer]


def test_a_steady_loss_costs_no_comparison():
    assert Scripted(400).compared == 0


def test_noise_is_rarely_suspicious():
    noise = random.Random(0)
    losses = [noise.gauss(3.0, 0.5) for _ in range(2000)]
    assert sum(has_risen(losses[i - 128 : i], losses[i : i + H], 0.2) for i in range(128, 1990, H)) < 50


def test_harder_data_costs_one_comparison():
    island = Scripted()
    assert [island.train([5.0] * H, own=5.0, anchors=5.2) for _ in range(3)] == [None] * 3
    assert island.compared == 1


@pytest.mark.parametrize("own", [4.0, 3.0], ids=["worse", "overfitted"])
def test_a_loss_above_the_anchors_is_rejected(own):
    assert Scripted().train([4.0] * H, own=own).rejected


def test_losses_from_before_a_new_anchor_are_no_evidence():
    island = Scripted()
    island.pending, island.answer = [(4.0, 1.0)] * H, (3.0, 3.0)
    island.guard.anchor_loaded()
    assert island.guard.check(50, H) is None and island.compared == 1


@pytest.mark.parametrize("later, rejected", [(3.0, False), (4.0, True)])
@pytest.mark.parametrize("steps", [1, 3])
def test_a_large_rise_at_a_new_anchor_is_rejected_only_if_it_lasts(steps, later, rejected):
    island = Scripted()
    island.guard.anchor_loaded()
    assert island.train([5.0] * steps, own=5.0) is None and island.guard.withholds
    assert bool(island.train([later] * 4, own=later)) == rejected and not island.guard.withholds


def test_a_jump_of_the_rate_waits_for_the_losses_that_show_it_also_after_a_restart():
    island = Scripted(0, Scripted().guard.state())
    island.step = 40
    assert island.train([3.0], rate=100.0) is None and island.guard.withholds
    assert island.train([4.0] * 4, rate=100.0).rejected


@pytest.mark.parametrize("steps", [1, 2, 3, 4, 5])
def test_a_send_waits_until_four_losses_have_followed_the_jump(steps):
    island, waited = Scripted(), 0
    island.train([3.0] * steps, rate=100.0)
    while island.guard.defers:
        assert island.train([3.0], rate=100.0) is None
        waited += 1
    assert steps + waited == 5 and island.compared <= 2


@pytest.mark.parametrize("own, rejected", [(3.0, False), (3.15, True)])
@pytest.mark.parametrize("waited", [False, True])
def test_a_send_that_cannot_wait_is_judged_at_once(waited, own, rejected):
    island = Scripted()
    if waited:
        island.train([3.0], rate=100.0)
    assert bool(island.train([3.0], own=own, rate=100.0, can_wait=False)) == rejected
    assert not island.guard.withholds


def test_a_wait_ends_when_no_further_step_can_follow():
    island = Scripted()
    assert island.train([3.0], rate=100.0) is None and island.guard.defers
    assert island.train([], can_wait=False) is None and not island.guard.withholds


def with_new_anchor(island, before, after):
    """Train ``before``, load an anchor, and train two steps at the loss ``after``."""
    for _ in before:
        island.guard.count_step()
    island.guard.anchor_loaded()
    for _ in range(2):
        island.guard.count_step()
    island.pending, island.answer = [(loss, 1.0) for loss in (*before, after, after)], (after, 3.0)
    island.step += len(island.pending)
    return island.guard.check(island.step, H)


@pytest.mark.parametrize("before, after, waits", [(3.0, 3.6, False), (3.6, 3.6, True), (3.0, 4.5, True)])
@pytest.mark.parametrize("lasts", [False, True])
def test_only_a_small_rise_that_came_with_an_anchor_is_sent_and_it_must_pass(before, after, waits, lasts):
    island = Scripted()
    assert with_new_anchor(island, [before] * 3, after) is None and island.guard.withholds == waits
    later = after if lasts else 3.0
    assert bool(island.train([later] * 4, own=later)) == lasts and island.compared == 2


def test_a_rejected_island_withholds_a_whole_interval_across_a_restart():
    island = Scripted()
    island.guard.restart(H)
    island.train([3.0] * (H - 1))
    resumed = Scripted(0, island.guard.state())
    assert resumed.guard.withholds
    assert resumed.train([3.0]) is None and not resumed.guard.withholds


def test_the_margin_is_halved_until_a_rejected_island_contributes_again():
    island = Scripted()
    island.guard.restart(H)
    assert island.train([3.15] * H, own=3.15).rejected
    island.guard.restart(H)
    assert island.train([3.0] * H) is None and island.train([3.3] * H, own=3.3, anchors=3.15) is None


def test_the_margin_stays_halved_after_a_restart():
    island = Scripted()
    island.guard.restart(H)
    island = Scripted(0, island.guard.state())
    island.step = 40
    assert island.train([3.15] * H, own=3.15).rejected


def test_weights_that_are_not_finite_are_left_to_the_sync_unless_they_are_withheld():
    island = Scripted()
    island.weight.fill_(math.nan)
    assert island.train([math.nan], own=math.nan) is None
    island.guard.restart(H)
    assert island.train([math.nan], own=math.nan).rejected


@pytest.mark.parametrize("losses", [[math.nan, *[9.0] * 9], [*[9.0] * 9, math.nan]])
@pytest.mark.parametrize("own", [3.0, 9.0, math.nan])
def test_a_loss_that_is_not_finite_hides_no_rise(losses, own):
    assert Scripted().train(losses, own=own).rejected


@pytest.mark.parametrize("again", [3.0, math.nan], ids=["passing", "bad batch"])
def test_a_skipped_step_is_no_fault_and_keeps_the_history(again):
    island = Scripted()
    assert island.train([math.nan], own=again, anchors=again) is None
    assert island.train([9.0] * H, own=9.0).rejected


@pytest.mark.parametrize("before, after, rejected", [(4.0, 4.0, True), (3.0, 4.0, False), (4.0, 3.0, False)])
def test_a_fault_is_rejected_if_an_anchor_lands_one_step_before_each_send(before, after, rejected):
    island, verdicts = Scripted(), []
    for _ in range(2):
        island.guard.anchor_loaded()
        island.guard.count_step()
        island.pending, island.step = [(before, 1.0)] * 4 + [(after, 1.0)], island.step + 5
        verdicts.append(bool(island.guard.check(island.step, H)))
    assert verdicts == [False, rejected] and not island.guard.withholds


def resumed():
    island = Scripted(0, Scripted().guard.state())
    island.step = 40
    return island


@pytest.mark.parametrize("later, rejected", [(3.0, False), (4.0, True)])
def test_a_resumed_job_may_overshoot_for_four_steps(later, rejected):
    island = resumed()
    assert [island.train([loss], own=loss) for loss in (4.0, 5.0)] == [None] * 2 and island.guard.defers
    assert bool(island.train([later] * 4, own=later)) == rejected


def test_a_resumed_job_with_100_times_the_rate_may_not_overshoot():
    assert resumed().train([3.0], own=4.0, rate=100.0).rejected


@pytest.mark.parametrize("rate, vouches", [(1.0, False), (10.0, True)])
def test_only_a_higher_rate_exempts_a_resumed_job_from_the_norm_check(rate, vouches):
    island = resumed()
    assert island.train([3.0] * H, rate=rate) is None and island.guard.vouches == vouches
    assert Scripted(0, island.guard.state()).guard.vouches == vouches


@pytest.mark.parametrize("own, vouches", [(3.0, True), (3.1, False)])
def test_a_higher_rate_is_vouched_for_if_it_does_as_well_as_the_anchors(own, vouches):
    island = Scripted()
    assert island.train([3.0] * H, own=own, rate=10.0) is None and island.guard.vouches == vouches
    island.train([3.0] * 4 * H, rate=10.0)
    assert not island.guard.vouches
