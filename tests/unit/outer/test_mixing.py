"""Caps hold through any stages, and leave alone what they need not change."""

import random

import pytest

from torchtitan_diloco.outer.history.mixing import Caps, Change, resolved
from torchtitan_diloco.outer.history.stages import Plan, mean_share, mixtures

BUDGET = 10**6


@pytest.mark.parametrize("seed", range(20))
def test_no_source_passes_its_cap_through_the_stages(seed: int) -> None:
    draw = random.Random(seed)
    limits = {str(i): 10 ** draw.uniform(1, 5) for i in range(30)} | {"web": BUDGET}
    caps = Caps(limits, BUDGET)
    first = caps.apply({name: draw.uniform(0.1, 2) for name in limits})
    stages: Plan = [
        {"at_tokens": at, "weights": {}, "listed": {str(draw.randrange(30)): draw.choice([0, 50])}}
        for at in sorted(draw.sample(range(1, BUDGET), 4))
    ]
    parts = mixtures(resolved(stages, [Change(0, first)], caps), first, 0, BUDGET)
    assert all(mean_share(parts, name) * BUDGET <= limit * (1 + 1e-9) for name, limit in limits.items())


def test_the_rest_goes_to_the_other_sources_in_proportion() -> None:
    assert Caps({"a": 10}, 100).apply({"a": 6, "b": 3, "c": 1, "d": 0}) == {
        "a": 1,
        "b": 6.75,
        "c": 2.25,
        "d": 0,
    }


def test_a_late_stage_may_use_what_a_source_has_left() -> None:
    earlier = [Change(0, {"a": 0, "b": 1})]
    assert Caps({"a": 10}, 100).apply({"a": 1, "b": 1}, 80, earlier) == {"a": 1, "b": 1}
    assert Caps({"a": 10}, 100).apply({"a": 1, "b": 1}, 60, earlier) == {"a": 0.5, "b": 1.5}
