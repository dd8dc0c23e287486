"""Simulate chip failures event by event (Decoupled DiLoCo, arXiv 2604.21428, Table 1).

Chips fail as a Poisson process. Without elasticity, a failure restarts the job on spare chips. An elastic island instead
pauses to drop the failed slice, and trains on the rest until that is repaired. Islands pause independently. A failure during
a pause is handled by that pause.
"""

import heapq
import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

DAY_S = 86400.0
CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
ISLANDS = (2, 4, 8, 16)

Span = tuple[float, float, float]
"""Start and end of an interval of training, and the share of the island's chips in use."""


@dataclass(frozen=True, kw_only=True, slots=True)
class FailureModel:
    """Failure and recovery times. The defaults describe the paper's system.

    ``mtbi_days`` is the paper's. ``benchmarks.goodput_fit`` fits ``restart_s`` to its row without elasticity, and
    ``rescale_s`` and ``rejoin_wait_s`` to its elastic data-parallel row. That wait is an addition to the paper's model. The
    slice's size and the repair times are assumed.
    """

    mtbi_days: float = 365.0
    """Mean time between interruptions of one chip, in days."""
    restart_s: float = 76.0
    """Seconds to restart a job that is not elastic."""
    rescale_s: float = 20.0
    """Seconds for which an elastic island pauses to drop or add slices."""
    rejoin_wait_s: float = 80.0
    """Seconds for which a repaired slice waits for the island's next pause before it forces one."""
    slice_chips: int = 256
    """Number of chips in a slice, all of which stop when one of them fails."""
    repair_scale_s: float = 300.0
    """Scale in seconds of the repair time, which has an exponentiated Weibull distribution."""
    repair_shape: float = 0.7
    """Shape of the repair time's distribution; below 1, the tail is heavy."""
    repair_exponent: float = 2.0
    """Exponent of the repair time's distribution."""

    def repair_s(self, quantile: float) -> float:
        """Invert the distribution function of the repair time."""
        weibull = -math.log1p(-(quantile ** (1 / self.repair_exponent)))
        return self.repair_scale_s * math.pow(weibull, 1 / self.repair_shape)

    def failures_per_s(self, chips: float) -> float:
        return chips / (self.mtbi_days * DAY_S)


@dataclass(frozen=True, slots=True)
class Availability:
    """Percent of the chip time spent in useful steps, and of the wall time in which any island trains."""

    goodput: float
    uptime: float


def simulate(
    model: FailureModel, chips: int, islands: int, days: float, seed: int = 0, elastic: bool = True
) -> Availability:
    """Simulate ``chips`` divided evenly among ``islands``."""
    end, spans_of = days * DAY_S, _elastic_spans if elastic else _restarting_spans
    spans = (spans_of(model, chips / islands, end, random.Random(f"{seed}/{i}")) for i in range(islands))
    useful = up = covered = 0.0
    for start, stop, share in heapq.merge(*spans):
        useful += (stop - start) * share
        if share and stop > covered:
            up += stop - max(start, covered)
            covered = stop
    return Availability(100 * useful / islands / end, 100 * up / end)


def table(
    model: FailureModel,
    days: float,
    chips: Sequence[int] = CHIPS,
    islands: Sequence[int] = ISLANDS,
    seed: int = 0,
) -> dict[str, list[Availability]]:
    """Return the rows "dp", "elastic" and one per island count, with one column per chip count."""
    rows = {"dp": (1, False), "elastic": (1, True)} | {str(count): (count, True) for count in islands}
    return {
        name: [simulate(model, total, count, days, seed, elastic) for total in chips]
        for name, (count, elastic) in rows.items()
    }


def _restarting_spans(model: FailureModel, chips: float, end: float, rng: random.Random) -> Iterator[Span]:
    now = 0.0
    while now < end:
        failure = now + rng.expovariate(model.failures_per_s(chips))
        yield now, min(failure, end), 1.0
        now = failure + model.restart_s


def _elastic_spans(model: FailureModel, chips: float, end: float, rng: random.Random) -> Iterator[Span]:
    slices, rate = max(1, round(chips / model.slice_chips)), model.failures_per_s(chips)
    repairs: list[float] = []  # a heap of the times at which the missing slices are ready
    now, failure = 0.0, rng.expovariate(rate)
    while now < end:
        rejoin = repairs[0] + model.rejoin_wait_s if repairs else math.inf
        event = min(failure, rejoin)
        yield now, min(event, end), 1 - len(repairs) / slices
        now = event + model.rescale_s
        while failure <= min(now, end):
            heapq.heappush(repairs, failure + model.repair_s(rng.random()))
            failure += _until_failure(rate * (1 - len(repairs) / slices), rng)
        while repairs and repairs[0] <= now:
            heapq.heappop(repairs)
        # Failures are memoryless, so the next one can be redrawn for the new number of slices.
        failure = now + _until_failure(rate * (1 - len(repairs) / slices), rng)


def _until_failure(rate: float, rng: random.Random) -> float:
    return rng.expovariate(rate) if rate else math.inf
