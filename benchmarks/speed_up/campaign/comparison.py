"""Tune each arm on one calendar, and run it on three others."""

from collections.abc import Sequence

from benchmarks.speed_up.arms import Arm
from benchmarks.speed_up.campaign.arms import (
    ALONE,
    HUB,
    LIGHTHOUSE,
    SEARCHES,
    SHARE,
    STEPS_PER_HOUR,
    STOCK,
    Campaign,
)
from benchmarks.speed_up.campaign.calendar import WEEK_H
from benchmarks.speed_up.comparison import SEEDS, TUNING_SEED
from benchmarks.speed_up.results import PUBLISHED, REAL, Outcome, Results
from benchmarks.speed_up.search import Point, climb

RESULTS = PUBLISHED.with_name("speed_up_campaign.jsonl")
TRIAL_SHARE = 0.85
SHARES = {HUB: 0.89, LIGHTHOUSE: 0.82, STOCK: 0.91, ALONE: 0.94}
"""The share of its calendar that each arm's trials could use, so that a schedule ends about when its week does."""


def search(results: Results, arm: Arm) -> tuple[Point, int]:
    """Return the arm's best settings and the number of trials. Raises NotRun."""
    options = SEARCHES[arm]

    def loss(point: Point) -> float:
        trial = Campaign(arm, options.steps, TUNING_SEED, point | {SHARE: TRIAL_SHARE})
        return results.outcome(REAL, trial)["loss"]

    return climb(options.starts, options.ladders, options.trials, loss)


def outcomes(results: Results, arm: Arm, seeds: Sequence[int] = SEEDS) -> list[Outcome]:
    """Return one for each seed's week. Raises NotRun."""
    settings = search(results, arm)[0] | {SHARE: SHARES[arm]}
    return [
        results.outcome(REAL, Campaign(arm, round(WEEK_H * STEPS_PER_HOUR), seed, settings)) for seed in seeds
    ]
