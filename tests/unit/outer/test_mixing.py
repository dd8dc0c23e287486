"""Caps hold through any stages, and leave alone what they need not change."""

import random

import pytest

from torchtitan_diloco.outer.history.mixing import Caps, Progress, plan_mixture
from torchtitan_diloco.outer.history.stages import Stage, stage_id
from torchtitan_diloco.outer.history.weights import as_numbers, fractions

BUDGET = 10**6


def stage(at_tokens, **weights):
    return Stage(at_tokens, weights, keeps_others=True)


def parts(weights, stages, limits, read=None, merged=0):
    """Return each phase's percentages in a run of a million tokens. ``limits`` and ``read`` are percentages of it."""
    limits, read = (
        {name: value * BUDGET / 100 for name, value in each.items()} for each in (limits, read or {})
    )
    phases = plan_mixture(weights, stages, Caps(limits, BUDGET), Progress(merged, read))
    return [{name: round(100 * part, 2) for name, part in fractions(each.weights).items()} for each in phases]


def drawn_run(seed):
    draw = random.Random(seed)
    limits = {str(i): 10 ** draw.uniform(1, 5) for i in range(30)} | {"web": BUDGET}
    weights = {name: draw.uniform(0.1, 2) for name in limits}
    stages = [
        stage(at, **{str(draw.randrange(30)): draw.choice([0, 50, "20%"])})
        for at in sorted(draw.sample(range(1, BUDGET), 4))
    ]
    return weights, stages, Caps(limits, BUDGET)


@pytest.mark.parametrize("seed", range(10))
def test_a_source_is_lowered_only_as_far_as_its_cap(seed):
    weights, stages, caps = drawn_run(seed)
    phases = plan_mixture(weights, stages, caps, Progress())
    read = Progress().after(phases, BUDGET).read
    first = phases[0].weights
    for name, limit in caps.tokens.items():
        is_lowered = first[name] / first["web"] < weights[name] / weights["web"] * (1 - 1e-6)
        assert read[name] == pytest.approx(limit, rel=1e-4) if is_lowered else read[name] <= limit


@pytest.mark.parametrize("seed", range(10))
def test_planning_again_on_the_way_changes_nothing(seed):
    weights, stages, caps = drawn_run(seed)
    phases = plan_mixture(weights, stages, caps, Progress())
    midway = Progress().after(phases, (stages[1].at_tokens + stages[2].at_tokens) // 2)
    again = plan_mixture(phases[2].wanted, stages[2:], caps, midway)
    assert [each.weights for each in again] == [pytest.approx(each.weights, rel=1e-3) for each in phases[2:]]


def test_a_cap_that_no_source_reaches_changes_no_stage():
    first = {"web": 0, "books": 1, "wiki": 4}
    later = stage(BUDGET // 20, web=94, books=5, wiki=1)
    phases = plan_mixture(first, [later], Caps({"books": 3e5, "wiki": 6e4}, BUDGET), Progress())
    assert [each.weights for each in phases] == [first, later.weights]


def test_the_rest_goes_to_the_other_sources_in_proportion():
    (phase,) = plan_mixture({"a": 6, "b": 3, "c": 1, "d": 0}, [], Caps({"a": 10}, 100), Progress())
    assert phase.weights == {"a": 1, "b": 6.75, "c": 2.25, "d": 0}


def test_a_source_that_a_stage_drops_gets_its_whole_cap_before():
    assert parts({"a": 1, "b": 1}, [stage(500_000, a=0)], {"a": 10}) == [
        {"a": 20, "b": 80},
        {"a": 0, "b": 100},
    ]


def test_an_early_stage_leaves_epochs_for_a_later_one():
    found = parts({"a": "10%", "b": 1}, [stage(800_000, a="60%")], {"a": 10})
    assert found == [{"a": 5, "b": 95}, {"a": 30, "b": 70}]


def test_a_branch_may_read_what_its_origin_has_left():
    weights = {"a": 1, "b": 1}
    assert parts(weights, [], {"a": 15}, {"a": 5}, 800_000) == [{"a": 50, "b": 50}]
    assert parts(weights, [], {"a": 15}, {"a": 10}, 800_000) == [{"a": 25, "b": 75}]
    (phase,) = plan_mixture(weights, [], Caps({"a": 10}, 100), Progress(80, {"a": 11}))
    assert phase.weights == {"a": 0, "b": 2}


def test_a_share_grows_only_if_the_other_sources_cannot_take_the_rest():
    weights = {"a": "30%", "b": 1, "c": 1}
    assert parts(weights, [], {"b": 10}) == [{"a": 30, "b": 10, "c": 60}]
    assert parts(weights, [], {"b": 10, "c": 20}) == [{"a": 70, "b": 10, "c": 20}]
    assert parts({"a": "30%", "b": "70%"}, [], {"a": 10}) == [{"a": 10, "b": 90}]


def test_sources_that_cannot_fill_a_stage_pass_their_caps_alike_and_only_there():
    limits = {"a": 1, "b": 4}
    found = parts({"a": 1, "b": 1, "web": 0}, [stage(100_000, web=1)], limits)
    assert found == [{"a": 20, "b": 80, "web": 0}, {"a": 0, "b": 0, "web": 100}]
    # One that has a token left does not take all the rest.
    assert parts({"a": 1, "b": 1}, [], limits, {"a": 0.9999, "b": 4}, 900_000) == [{"a": 20, "b": 80}]


def test_the_other_sources_divide_what_the_shares_leave():
    assert as_numbers({"a": "20%", "b": 3, "c": 1, "d": 0}) == pytest.approx({"a": 1, "b": 3, "c": 1, "d": 0})
    assert as_numbers({"a": "100%", "b": 3}) == {"a": 1, "b": 0}


def test_a_stage_that_release_1_1_has_stored_keeps_its_id():
    stored = {
        "at_tokens": 200,
        "weights": {"a": 0.7, "b": 1.3},
        "listed": {"b": 2.0, "c": 0.0},
        "lr_scale": 0.5,
    }
    assert stage_id(Stage.from_json(stored)) == "stage-0000000000000200-cbf03154"
