"""The tables of docs/measurements.md, and of the README beside this file."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from statistics import fmean

from benchmarks.speed_up import arms
from benchmarks.speed_up.arms import STEPS, Arm
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import NotRun, Outcome
from benchmarks.speed_up.search import Point

CASES = [
    arms.FAST_FLEET,
    arms.MUON_FLEET,
    arms.LONG_INTERVAL_FLEET,
    arms.FIXED_STEP_FLEET,
    arms.LOW_MOMENTUM_FLEET,
    arms.FREE_LINK_FLEET,
]
"""The fleets whose speed-up over `arms.MUON_ALONE` is measured."""
TUNED_CASES = [arms.TUNED_FLEET, arms.TUNED_FAST_FLEET]
"""The fleets with the recipes' momentum, fade and inner decay. Their baseline is `arms.TUNED_ALONE`."""
VARIANTS = {
    "None": arms.MUON_FLEET,
    "fp32 and an unlimited link": arms.FREE_LINK_FLEET,
    "A fixed outer step": arms.FIXED_STEP_FLEET,
    "H = 60, and half the batch": arms.LONG_INTERVAL_FLEET,
    "AdamW, and half the batch": arms.ADAMW_FLEET,
}
"""The fleets at the recipe's speeds with a fade and decay of 0.2, by how they differ from the first."""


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


def variant_table(comparison: Comparison) -> Iterator[str]:
    """Yield the held-out loss of each variant whose runs exist or can be trained."""
    yield from header("Change", "Held-out loss")
    for name, fleet in VARIANTS.items():
        with suppress(NotRun):
            yield row(
                name, mean_and_range([outcome["loss"] for outcome in comparison.outcomes(fleet, STEPS)])
            )


def settings_table(tuned: Iterable[Arm], search: Callable[[Arm], tuple[Point, int]]) -> Iterator[str]:
    """Yield the result of each search that has been run."""
    yield from header("Arm", "Trials", "Best settings")
    for arm in tuned:
        with suppress(NotRun):
            best, trials = search(arm)
            if trials:
                settings = (f"{key.removeprefix('semi_sync.')} = {value}" for key, value in best.items())
                yield row(arm.name, trials, ", ".join(settings))
