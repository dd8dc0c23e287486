"""A token budget: the outer learning rate in the slots before it takes effect, and when it is spent."""

from dataclasses import replace

import pytest
import torch

from harness.hub_islands import fragments_of
from torchtitan_diloco.outer.budget import Budget, is_spent
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState

BY_STEPS = SlotClock(10, 100, 2)


def new_state():
    clock = BY_STEPS.with_budget(Budget(1000))
    optimizer = OuterSGD(1.0, schedule=Schedule("linear", 0.0, clock))
    return OuterState.found(fragments_of((1, 1)), optimizer, [torch.zeros(1), torch.zeros(1)], clock=clock)


def rate(state, slot):
    return -state.outer_step(slot % 2, slot)(Merged.of(torch.ones(1))).anchor.item()


def test_a_new_run_begins_at_the_full_rate():
    assert [rate(new_state(), slot) for slot in (0, 1)] == [1, 1]


def test_a_branch_begins_at_the_rate_of_its_inherited_tokens():
    state = new_state()
    state.begin(20, 4, {}, tokens=750)
    assert [rate(state, slot) for slot in (4, 5)] == [0.25, 0.25]


def test_a_run_that_gains_a_budget_follows_its_steps_meanwhile():
    state = new_state()
    state.states = [replace(each, tokens=300) for each in state.states]
    assert rate(state, 15) == pytest.approx(1 - BY_STEPS.share(15)) == 0.25


@pytest.mark.parametrize("counts, spent", [([990, 1010], True), ([700, 1300], False), ([890, 1490], True)])
def test_a_budget_is_not_spent_while_a_fragment_lags_far_behind(counts, spent):
    assert is_spent(1000, counts, [1, 1], latest=20) == spent
