"""Healing peers get the latest committed state, even before it is applied locally."""

import pytest
import torch

from harness.hub_islands import fragments_of
from torchtitan_diloco.exchange.gloo.state_transfer import PublishedState
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState

SIZES = (5, 8)


@pytest.fixture
def state() -> OuterState:
    anchors = [torch.zeros(size) for size in SIZES]
    return OuterState.found(fragments_of(SIZES), OuterSGD(0.7, 0.9, True), anchors, hand_over=False)


def ended(state: OuterState, slot: int, status: str = "committed") -> tuple[Header, Outcome]:
    """A slot that began at ``state``."""
    i = slot % len(SIZES)
    held = state.states[i]
    header = Header(
        0, slot, i, held.version, held.digest, held.lineage, held.tokens, 4, 40, True, {}, {}, {}, False
    )
    advance = state.outer_step(i, slot)(Merged.of(torch.full((SIZES[i],), 1.0 + slot)))
    if status != "committed":
        return header, Outcome(slot, status)  # type: ignore[arg-type]
    return header, Outcome(slot, "committed", participants=(0,), tokens=40, members={0: {}}, advance=advance)


def test_a_committed_slot_is_offered_before_training_applies_it(state: OuterState) -> None:
    offered: list[OuterState] = []
    front = PublishedState(offered.append)
    front.hold(state)
    header, outcome = ended(state, 0)
    front.settle(header, outcome)
    assert [each.slot for each in offered] == [0, 1] and state.slot == 0
    outcome.apply(state, header.fragment)
    front.hold(state)
    assert offered[-1].describe() == offered[-2].describe() == state.describe()
    assert torch.equal(offered[1].states[0].anchor, state.states[0].anchor)


def test_slots_that_end_out_of_turn_are_offered_in_turn(state: OuterState) -> None:
    offered: list[OuterState] = []
    front = PublishedState(offered.append)
    front.hold(state)
    first, second = ended(state, 0, "failed"), ended(state, 1)
    front.settle(*second)
    assert offered[-1].slot == 0
    front.settle(*first)
    assert offered[-1].slot == 2 and [held.version for held in offered[-1].states] == [0, 1]


def test_a_slot_that_began_from_another_history_is_not_added_to_what_was_taken_meanwhile(
    state: OuterState,
) -> None:
    offered: list[OuterState] = []
    front = PublishedState(offered.append)
    front.hold(state)
    began = state.copy()
    for fragment, slot in enumerate((0, 1)):
        ended(state, slot)[1].apply(state, fragment)
    front.hold(state)
    front.settle(*ended(began, 2))
    assert offered[-1].describe() == state.describe()
