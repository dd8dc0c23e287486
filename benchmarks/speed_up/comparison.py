"""Tune the arms, and find how long a baseline needs for a fleet's loss."""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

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


def time_for(loss: float, shorter: tuple[float, float], longer: tuple[float, float]) -> float:
    """Interpolate between two runs' (time, loss), taking the loss to be linear in the logarithm of the time."""
    share = (shorter[1] - loss) / (shorter[1] - longer[1])
    return shorter[0] * math.pow(longer[0] / shorter[0], share)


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

    def outcomes(self, engine: str, arm: Arm, steps: int) -> list[Outcome]:
        """Return one for each seed. The tuning has seen none of them."""
        settings = self.settings(arm, steps)
        return [self._results.outcome(engine, Run(arm, steps, seed, settings)) for seed in SEEDS]

    def loss(self, engine: str, arm: Arm, steps: int) -> float:
        return fmean(outcome["loss"] for outcome in self.outcomes(engine, arm, steps))

    def bracket(self, engine: str, fleet: Arm, steps: int, baseline: Arm) -> tuple[int, int]:
        """Return the neighbouring lengths between which the baseline's mean loss passes the fleet's. Raises UserError."""
        target = self.loss(engine, fleet, steps)
        if engine == VIRTUAL:
            guess = steps * (fleet.compute if baseline == ALONE else 1.4)
            shorter = max(length for length in LENGTHS[:-1] if length <= guess)
        else:
            shorter = self.bracket(VIRTUAL, fleet, steps, baseline)[0]
        pairs = list(itertools.pairwise(LENGTHS))
        index = LENGTHS.index(shorter)
        while index > 0 and self.loss(engine, baseline, pairs[index][0]) < target:
            index -= 1
        while index < len(pairs) - 1 and self.loss(engine, baseline, pairs[index][1]) > target:
            index += 1
        shorter, longer = pairs[index]
        if not self.loss(engine, baseline, longer) <= target <= self.loss(engine, baseline, shorter):
            raise UserError(f"{baseline.name}: no two lengths of {LENGTHS} enclose the loss {target:.3f}")
        return shorter, longer

    def ratio(self, engine: str, fleet: Arm, steps: int, baseline: Arm) -> Ratio:
        """Return how many times as long as the fleet the baseline needs for the fleet's final loss."""
        lengths = self.bracket(engine, fleet, steps, baseline)
        arms = [(fleet, steps), *((baseline, length) for length in lengths)]
        runs = [self.outcomes(engine, arm, length) for arm, length in arms]

        def over(seeds: slice) -> float:
            own, shorter, longer = (
                (
                    fmean(each["time"] for each in outcomes[seeds]),
                    fmean(each["loss"] for each in outcomes[seeds]),
                )
                for outcomes in runs
            )
            return time_for(own[1], shorter, longer) / own[0]

        return Ratio(over(slice(None)), tuple(over(slice(i, i + 1)) for i in range(len(SEEDS))))
