"""The search that tunes every arm, and the settings that it may try."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.speed_up import arms
from benchmarks.speed_up.arms import (
    ADAPTIVE,
    BATCHES,
    DECAY,
    FADE,
    INNER_DEFAULTS,
    INNER_MOMENTUM,
    MOMENTUM,
    OUTER_RATE,
    RATE,
    STEPS,
    SYNC_EVERY,
    Arm,
)

Point = dict[str, Any]


@dataclass(frozen=True)
class Search:
    """The arguments of `climb`. Without ``trials``, the first start is the result.

    Attributes:
        steps: The length of a trial.
        after: The arm whose best settings fill in what the ``starts`` lack.
    """

    starts: Sequence[Point] = ({},)
    ladders: Mapping[str, Sequence[float]] = field(default_factory=dict)
    trials: int = 0
    steps: int = STEPS // 2
    after: Arm | None = None
    margin: float = 0.0


ALONE_STEPS = 4260
FULL_ALONE_STEPS = 8460
"""The lone island's lengths in a short trial and in one of full length."""
OUTER_STEP = {OUTER_RATE: 0.8, MOMENTUM: 0.3}
START = {RATE: 0.004, SYNC_EVERY: 20} | OUTER_STEP
OUTER_LADDERS = {MOMENTUM: (0.0, 0.3, 0.5, 0.7, 0.8, 0.9), OUTER_RATE: (0.4, 0.6, 0.8, 1.0, 1.3, 1.7)}
LADDERS = {RATE: (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016), SYNC_EVERY: (20, 60, 120)} | OUTER_LADDERS
"""The link cannot carry an H much below 20."""
ALONE_LADDERS = LADDERS | {SYNC_EVERY: (10, 20, 60, 120, 240, 480)}
ADAMW_STARTS = [INNER_DEFAULTS, INNER_DEFAULTS | {BATCHES: 2, RATE: 0.008}]
"""A larger batch needs a higher rate, which a move of one key at a time would not find."""
MUON_STARTS = [{"optimizer.name": "Muon"} | start for start in ADAMW_STARTS]
LONG_INTERVAL_STARTS = [START | INNER_DEFAULTS | {SYNC_EVERY: 60, OUTER_RATE: 1.0}]
"""The fleet's best trial with that H. With one batch per step, its run has 100 rounds."""
SECOND_LADDERS = {
    BATCHES: (1, 2, 3),  # with more, a run would have fewer than 100 rounds
    RATE: LADDERS[RATE],
    SYNC_EVERY: LADDERS[SYNC_EVERY],
    INNER_MOMENTUM: (0.9, 0.95, 0.98),
} | OUTER_LADDERS
"""Averaging acts like a larger batch, so a lone island that could not raise its own batch would flatter the fleet."""
SECOND_ALONE_LADDERS = SECOND_LADDERS | {BATCHES: (1, 2, 4, 6), SYNC_EVERY: (20, 60, 240)}
BATCH_SEARCH = Search(trials=2, margin=0.005)
"""The best batch grows with a run's length, so both sides try the next larger one at full length.

The margin is about the range of the seeds' losses.
"""
FLEET_SCHEDULE = {OUTER_RATE: 0.8, MOMENTUM: 0.5, FADE: 0.5, DECAY: 0.6}
ALONE_SCHEDULE = {OUTER_RATE: 0.8, MOMENTUM: 0.7, FADE: 0.5, DECAY: 1.0}
"""What `benchmarks.outer_momentum` found best for three islands and for one, at 200 and 800 rounds."""
SCHEDULE_SEARCH = Search([{}, FLEET_SCHEDULE, ALONE_SCHEDULE], trials=3)
"""Both sides compare their best settings so far with both of those, at full length."""

SEARCHES = {
    arms.FLEET: Search([START], LADDERS, trials=12),
    arms.ALONE: Search([START, {RATE: START[RATE]}], ALONE_LADDERS, trials=12, steps=ALONE_STEPS),
    arms.ADAMW_FLEET: Search(ADAMW_STARTS, trials=2, after=arms.FLEET),
    arms.ADAMW_ALONE: Search(ADAMW_STARTS, trials=2, steps=ALONE_STEPS, after=arms.ALONE),
    arms.SHORT_MUON_FLEET: Search(MUON_STARTS, SECOND_LADDERS, trials=12, after=arms.FLEET),
    arms.SHORT_MUON_ALONE: Search(
        MUON_STARTS, SECOND_ALONE_LADDERS, trials=12, steps=ALONE_STEPS, after=arms.ALONE
    ),
    arms.MUON_FLEET: replace(
        BATCH_SEARCH, ladders={BATCHES: SECOND_LADDERS[BATCHES]}, steps=STEPS, after=arms.SHORT_MUON_FLEET
    ),
    arms.MUON_ALONE: replace(
        BATCH_SEARCH,
        ladders={BATCHES: SECOND_ALONE_LADDERS[BATCHES]},
        steps=FULL_ALONE_STEPS,
        after=arms.SHORT_MUON_ALONE,
    ),
    arms.TUNED_FLEET: replace(SCHEDULE_SEARCH, steps=STEPS, after=arms.MUON_FLEET),
    arms.TUNED_ALONE: replace(SCHEDULE_SEARCH, steps=FULL_ALONE_STEPS, after=arms.MUON_ALONE),
    arms.TUNED_FAST_FLEET: Search(after=arms.TUNED_FLEET),
    arms.FAST_FLEET: Search(after=arms.MUON_FLEET),
    arms.LONG_INTERVAL_FLEET: Search(LONG_INTERVAL_STARTS, OUTER_LADDERS, trials=5, after=arms.MUON_FLEET),
    arms.FIXED_STEP_FLEET: Search(
        [{ADAPTIVE: False, MOMENTUM: 0.7}], OUTER_LADDERS, trials=7, after=arms.MUON_FLEET
    ),
    arms.LOW_MOMENTUM_FLEET: Search([OUTER_STEP], after=arms.MUON_FLEET),
    arms.FREE_LINK_FLEET: Search([{"semi_sync.codec.wire": "fp32"}], after=arms.MUON_FLEET),
}


def climb(
    starts: Sequence[Point],
    ladders: Mapping[str, Sequence[float]],
    trials: int,
    loss: Callable[[Point], float],
    margin: float = 0.0,
) -> tuple[Point, int]:
    """From the best of ``starts``, move one key at a time to a neighbouring value, while that gains more than ``margin``.

    Keys that the best start lacks are left out. Returns the best of at most ``trials`` points, and how many were tried.
    """

    def score(point: Point) -> float:
        value = loss(point)
        return value if math.isfinite(value) else math.inf  # a diverged run is the worst

    tried = list(starts)
    best = min(tried, key=score)
    while True:
        before = best
        for key in (key for key in ladders if key in best):
            for sign in (1, -1):
                while beyond := [value for value in ladders[key] if sign * value > sign * best[key]]:
                    point = best | {key: min(beyond, key=lambda value, sign=sign: sign * value)}
                    if point in tried or len(tried) == trials:
                        break
                    tried.append(point)
                    if not score(point) < score(best) - margin:
                        break
                    best = point
        if best == before:
            return best, len(tried)
