"""Tune the arms, and find how long a baseline needs for a fleet's loss."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from benchmarks.speed_up.arms import ALONE, FLEET, RATE, RATES, SEARCHES, STEPS, Arm, Run
from benchmarks.speed_up.results import VIRTUAL, Outcome, Results
from benchmarks.speed_up.search import Point, climb
from torchtitan_diloco.errors import UserError

TUNING_SEED, SEEDS = 0, (1, 2, 3)
TRIALS = 20
"""The most that any search may use."""
LENGTHS = [60 * round(STEPS / 60 * 2 ** (power / 2)) for power in range(-5, 6)]
"""The times for which a baseline is run, each with its own annealing. Neighbours differ by a factor of 1.41."""
TUNING_STEPS = {"ours": STEPS, "alone": 2 * STEPS, "torchft": LENGTHS[6]}
"""Each method is tuned near the length at which it is compared."""


@dataclass(frozen=True)
class Ratio:
    """A baseline's time over a fleet's: for the mean losses, and for each seed."""

    mean: float
    seeds: tuple[float, ...]

    def __str__(self) -> str:
        return f"{self.mean:.2f} ({min(self.seeds):.2f} to {max(self.seeds):.2f})"


class EndPoint(NamedTuple):
    time: float
    loss: float


def time_for(loss: float, shorter: EndPoint, longer: EndPoint) -> float:
    """Interpolate between two runs, taking the loss to be linear in the logarithm of the time."""
    share = (shorter.loss - loss) / (shorter.loss - longer.loss)
    return shorter.time * math.pow(longer.time / shorter.time, share)


class Comparison:
    """Derives every figure from ``results``, which trains the runs that it lacks. The methods raise its NotRun."""

    def __init__(self, results: Results) -> None:
        self._results = results

    def search(self, arm: Arm) -> tuple[Point, int]:
        """Return the arm's best settings and the number of trials. All our fleets share the settings of one."""
        search = SEARCHES[arm.method]
        tuned = FLEET if arm.method == "ours" else arm
        return self._climb(tuned, TUNING_STEPS[arm.method], search.starts, search.ladders)

    def settings(self, arm: Arm, steps: int) -> Point:
        """Return the result of the search. A baseline also gets its best inner rate for this length."""
        best = self.search(arm)[0]
        return best if arm.method == "ours" else self._climb(arm, steps, [best], {RATE: RATES})[0]

    def _climb(self, arm: Arm, steps: int, starts: Sequence[Point], ladders: dict) -> tuple[Point, int]:
        def loss(point: Point) -> float:
            value = self._results.outcome(VIRTUAL, Run(arm, steps, TUNING_SEED, point))["loss"]
            return value if math.isfinite(value) else math.inf

        return climb(starts, ladders, TRIALS, loss)

    def outcomes(self, engine: str, arm: Arm, steps: int, seeds: Sequence[int] = SEEDS) -> list[Outcome]:
        """Return one for each seed. The tuning has seen none of them."""
        settings = self.settings(arm, steps)
        return [self._results.outcome(engine, Run(arm, steps, seed, settings)) for seed in seeds]

    def end_point(self, engine: str, arm: Arm, steps: int, seeds: Sequence[int] = SEEDS) -> EndPoint:
        """Return the mean over the seeds."""
        outcomes = self.outcomes(engine, arm, steps, seeds)
        return EndPoint(fmean(each["time"] for each in outcomes), fmean(each["loss"] for each in outcomes))

    def bracket(
        self, engine: str, fleet: Arm, steps: int, baseline: Arm, seeds: Sequence[int] = SEEDS
    ) -> tuple[int, int]:
        """Return the neighbouring lengths between which the baseline's mean loss passes the fleet's. Raises UserError."""

        def loss(length: int) -> float:
            return self.end_point(engine, baseline, length, seeds).loss

        target = self.end_point(engine, fleet, steps, seeds).loss
        if (engine, seeds) == (VIRTUAL, SEEDS):
            guess = steps * (fleet.compute if baseline == ALONE else 1.4)
            shorter = max(length for length in LENGTHS[:-1] if length <= guess)
        else:
            shorter = self.bracket(VIRTUAL, fleet, steps, baseline)[0]
        pairs = list(itertools.pairwise(LENGTHS))
        index = LENGTHS.index(shorter)
        while index > 0 and loss(pairs[index][0]) < target:
            index -= 1
        while index < len(pairs) - 1 and loss(pairs[index][1]) > target:
            index += 1
        shorter, longer = pairs[index]
        if not loss(longer) <= target <= loss(shorter):
            raise UserError(f"{baseline.name}: no two lengths of {LENGTHS} enclose the loss {target:.3f}")
        return shorter, longer

    def ratio(self, engine: str, fleet: Arm, steps: int, baseline: Arm) -> Ratio:
        """Return how many times as long as the fleet the baseline needs for the fleet's final loss."""

        def over(seeds: Sequence[int]) -> float:
            own = self.end_point(engine, fleet, steps, seeds)
            lengths = self.bracket(engine, fleet, steps, baseline, seeds)
            shorter, longer = (self.end_point(engine, baseline, length, seeds) for length in lengths)
            return time_for(own.loss, shorter, longer) / own.time

        return Ratio(over(SEEDS), tuple(over([seed]) for seed in SEEDS))
