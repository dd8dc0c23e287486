"""Tune the arms, and find how long a baseline needs for a fleet's loss."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from benchmarks.speed_up.arms import RATE, Arm, Run
from benchmarks.speed_up.results import VIRTUAL, Outcome, Results
from benchmarks.speed_up.search import SEARCHES, Point, climb
from torchtitan_diloco.errors import UserError

TUNING_SEED = 0
SEEDS = (1, 2, 3)
LENGTHS = (3000, 4260, 6000, 8460, 12000, 15000)
"""The times for which a baseline is run, each with its own annealing. The larger model's text allows no longer one."""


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
        """Return the arm's best settings and the number of trials."""
        search = SEARCHES[arm]
        inherited = self.search(search.after)[0] if search.after else {}
        starts = [inherited | start for start in search.starts]
        return self._climb(arm, search.steps, starts, search.ladders) if search.trials else (starts[0], 0)

    def settings(self, arm: Arm, steps: int) -> Point:
        """Return the result of the search, with the best inner rate for this length if the arm searches that."""
        best = self.search(arm)[0]
        rates = SEARCHES[arm].rates
        return self._climb(arm, steps, [best], {RATE: rates})[0] if rates else best

    def _climb(self, arm: Arm, steps: int, starts: Sequence[Point], ladders: Mapping) -> tuple[Point, int]:
        def loss(point: Point) -> float:
            return self._results.outcome(VIRTUAL, Run(arm, steps, TUNING_SEED, point))["loss"]

        return climb(starts, ladders, SEARCHES[arm].trials, loss, SEARCHES[arm].margin)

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
            guess = steps * math.sqrt(fleet.compute / baseline.compute)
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
