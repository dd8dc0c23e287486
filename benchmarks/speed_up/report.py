"""The tables of docs/measurements.md, and of the README beside this file."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from statistics import fmean

from benchmarks.speed_up import arms
from benchmarks.speed_up.arms import STEPS, Arm
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import NotRun, Outcome
from benchmarks.speed_up.search import FULL_ALONE_STEPS, Point

CASES = [
    arms.FAST_FLEET,
    arms.MUON_FLEET,
    arms.LONG_INTERVAL_FLEET,
    arms.FIXED_STEP_FLEET,
    arms.DEFAULT_STEP_FLEET,
    arms.FREE_LINK_FLEET,
]
"""The fleets whose speed-up over `arms.MUON_ALONE` is measured."""
TUNED_CASES = [arms.TUNED_FLEET, arms.TUNED_FAST_FLEET]
"""The fleets with a tuned momentum, fade and inner decay. Their baseline is `arms.TUNED_ALONE`."""
OPTIMIZERS = {"AdamW": (arms.ADAMW_ALONE, arms.ADAMW_FLEET), "Muon": (arms.MUON_ALONE, arms.MUON_FLEET)}
SCHEDULES = {
    "The best momentum at a fade and decay of 0.2": (arms.MUON_ALONE, arms.MUON_FLEET),
    "The best of the three trials": (arms.TUNED_ALONE, arms.TUNED_FLEET),
}


def row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def header(*titles: str) -> list[str]:
    return [row(*titles), "|---" * len(titles) + "|"]


def printed(*tables: Iterable[str]) -> str:
    """Join the tables for the terminal, and explain those without a row."""
    blocks = []
    for lines in map(list, tables):
        if len(lines) == len(header()):
            lines.append("(No row has all of its runs in the results file. --help says how to train them.)")
        blocks.append("\n".join(lines))
    return "\n\n".join(blocks)


def mean_and_range(values: Sequence[float], spec: str = ".3f") -> str:
    return f"{fmean(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"


def deltas_per_slot(outcomes: Iterable[Outcome]) -> float:
    slots = sum((Counter(outcome["slots_by_deltas"]) for outcome in outcomes), Counter())
    return sum(int(deltas) * count for deltas, count in slots.items()) / slots.total()


def table(comparison: Comparison, cases: Sequence[Arm], baseline: Arm = arms.MUON_ALONE) -> Iterator[str]:
    """Yield a row for each case whose runs exist or can be trained."""
    yield from header("Islands", "Compute", "Held-out loss", "Speed-up", "Deltas per slot", "Lost tokens")
    for fleet in cases:
        with suppress(NotRun):
            outcomes = comparison.outcomes(fleet, STEPS)
            lost = sum(sum(outcome["lost"].values()) for outcome in outcomes)
            yield row(
                fleet.name,
                f"{fleet.compute:.2f}",
                f"{comparison.end_point(fleet, STEPS).loss:.3f}",
                comparison.ratio(fleet, STEPS, baseline),
                f"{deltas_per_slot(outcomes):.2f}",
                f"{lost / sum(outcome['trained'] for outcome in outcomes):.2%}",
            )


def _loss_rows(
    comparison: Comparison, pairs: Mapping[str, tuple[Arm, Arm]], alone_steps: int
) -> Iterator[str]:
    """Yield the held-out losses of each pair of a lone island and a fleet, if its runs exist or can be trained."""

    def loss(arm: Arm, steps: int) -> str:
        return mean_and_range([outcome["loss"] for outcome in comparison.outcomes(arm, steps)])

    for name, (alone, fleet) in pairs.items():
        with suppress(NotRun):
            yield row(name, loss(alone, alone_steps), loss(fleet, STEPS))


def optimizer_table(comparison: Comparison) -> Iterator[str]:
    """Yield each inner optimizer's held-out losses after the same time."""
    yield from header("Inner optimizer", "Loss of the fastest island alone", "Loss at the recipe's speeds")
    yield from _loss_rows(comparison, OPTIMIZERS, STEPS)


def schedule_table(comparison: Comparison) -> Iterator[str]:
    """Yield the held-out losses with and without a tuned fade and decay, at the lengths of their trials."""
    yield from header(
        "Momentum, fade and decay",
        f"Loss of the fastest island alone, after {FULL_ALONE_STEPS:,} batches",
        f"Loss at the recipe's speeds, after {STEPS:,}",
    )
    yield from _loss_rows(comparison, SCHEDULES, FULL_ALONE_STEPS)


def settings_table(tuned: Iterable[Arm], search: Callable[[Arm], tuple[Point, int]]) -> Iterator[str]:
    """Yield the result of each search that has been run."""
    yield from header("Arm", "Trials", "Best settings")
    for arm in tuned:
        with suppress(NotRun):
            best, trials = search(arm)
            if trials:
                settings = (f"{key.removeprefix('semi_sync.')} = {value}" for key, value in best.items())
                yield row(arm.name, trials, ", ".join(settings))
