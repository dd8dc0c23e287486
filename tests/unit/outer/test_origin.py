"""A run has one beginning, and a fork has a known point."""

import pytest
import torch

from tests.helpers.restored_islands import Learner, network
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history import lineage
from torchtitan_diloco.outer.history.lineage import (
    AWAITED,
    RANDOM,
    Fork,
    Origin,
    Takeover,
    fork_between,
    origin_of,
)
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.state import to_hold


@pytest.fixture
def make(tmp_path):
    """Return a function that builds a state with these initial weights and commits."""

    def make(weights, slots=0, began=0):
        state = Learner(0, tmp_path, network()).fresh()
        state.origin = weights and Origin(weights, began)
        if weights not in (None, RANDOM, AWAITED):
            state.begin(0, 0, {})
            state.origin = Origin(weights, began)
        return train(state, slots)

    return make


def train(state, slots, island=0):
    state = state.copy()
    for slot in range(state.slot, state.slot + slots):
        advance = state.outer_step(0, slot)(Merged.of(torch.ones_like(state.states[0].anchor)))
        state.commit(slot, 0, advance, [island], 10, {}, {island: {}})
    return state


@pytest.mark.parametrize(
    "mine, slots, theirs",
    [("a", 0, RANDOM), ("a", 0, "b"), (AWAITED, 0, RANDOM), (RANDOM, 5, "a"), ("a", 5, RANDOM)],
)
def test_an_island_with_other_intentions_is_refused(make, mine, slots, theirs):
    with pytest.raises(UserError, match=r"checkpoint.initial_load_path: .* a new job.name"):
        to_hold(make(mine, slots).describe(), make(theirs, 2).describe(), whole=True)


@pytest.mark.parametrize(
    "mine, theirs", [("a", "a"), (AWAITED, "a"), (RANDOM, "a"), ("a", None), (None, "a")]
)
def test_a_joiner_takes_the_identity_of_the_run(make, mine, theirs):
    run = make(theirs, 2, began=7)
    assert origin_of(to_hold(make(mine).describe(), run.describe(), whole=True)) == run.origin


@pytest.mark.parametrize("whole", [True, False])
def test_pretrained_weights_replace_random_ones_until_the_first_slot(make, whole):
    pair = make("a").describe(), make(RANDOM, began=7).describe()
    assert origin_of(to_hold(*(pair if whole else pair[::-1]), whole=whole)) == Origin("a", 7)


def test_the_origin_and_the_takeovers_are_restored(make):
    state, restored = make("a", 2, began=7), make(RANDOM)
    state.takeovers = (Takeover(2, (2,), 9, is_automatic=True),)
    restored.restore(state.describe(), state.tensors())
    assert (restored.origin, restored.takeovers) == (state.origin, state.takeovers)
    with pytest.raises(ValueError, match="began"):
        restored.restore(state.describe() | {"origin": {"weights": "a", "began": -1}}, state.tensors())


@pytest.mark.parametrize("kept", [512, 2], ids=["within the trail", "beyond it"])
def test_both_sides_of_an_overtaking_know_where_they_parted(make, monkeypatch, kept):
    monkeypatch.setattr(lineage, "KEPT", kept)
    common = make(RANDOM, 3)
    overtaking = common.copy()
    overtaking.takeovers = (Takeover(3, (3,), 9, is_automatic=True, is_overtaking=True),)
    sides = train(common, 6, island=1).describe(), train(overtaking, 12).describe()
    assert fork_between(*sides) == fork_between(*sides[::-1]) == Fork((3,), 3, is_expected=True)
    assert fork_between(common.describe(), sides[1]) is None


def test_a_fork_is_unexpected_unless_the_user_has_allowed_overtaking(make):
    common = make(RANDOM, 3)
    resumed = common.copy()
    resumed.takeovers = (Takeover(3, (3,), 9, is_automatic=True),)
    fork = fork_between(train(common, 6, island=1).describe(), train(resumed, 12).describe())
    assert not fork.is_expected
