"""Tune each arm on one calendar, and run it on three others."""

from collections.abc import Sequence

from benchmarks.speed_up.arms import Arm
from benchmarks.speed_up.campaign.arms import (
    SEARCH,
    SHARE,
    STEPS_PER_HOUR,
    Campaign,
)
from benchmarks.speed_up.campaign.calendar import WEEK_H
from benchmarks.speed_up.comparison import SEEDS, TUNING_SEED
from benchmarks.speed_up.results import PUBLISHED, REAL, Outcome, Results
from benchmarks.speed_up.search import Point, climb

RESULTS = PUBLISHED.with_name("speed_up_campaign.jsonl")
TRIAL_SHARE = 0.85


def _trial(results: Results, arm: Arm, point: Point) -> Outcome:
    return results.outcome(REAL, Campaign(arm, SEARCH.steps, TUNING_SEED, point | {SHARE: TRIAL_SHARE}))


def search(results: Results, arm: Arm) -> tuple[Point, int]:
    """Return the arm's best settings and the number of trials. Raises NotRun.

    The share is what the best trial could use of its calendar, so that a schedule ends about when its week does.
    """
    best, trials = climb(
        SEARCH.starts, SEARCH.ladders, SEARCH.trials, lambda point: _trial(results, arm, point)["loss"]
    )
    return best | {SHARE: round(_trial(results, arm, best)["of_possible"], 2)}, trials


def outcomes(results: Results, arm: Arm, seeds: Sequence[int] = SEEDS) -> list[Outcome]:
    """Return one for each seed's week. Raises NotRun."""
    settings = search(results, arm)[0]
    return [
        results.outcome(REAL, Campaign(arm, round(WEEK_H * STEPS_PER_HOUR), seed, settings)) for seed in seeds
    ]
