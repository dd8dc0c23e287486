"""The tables of added sites in docs/measurements.md, from the stored losses."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

Results = Mapping[str, Mapping[str, Any]]
"""By run name: its ``rates``, and ``losses`` for each rate and seed."""

SHARES = {
    "unequal steps": ("alone", "data parallel"),
    "unequal batches": ("alone", "data parallel"),
    "queue calendar": ("alone", "data parallel, calendar"),
    "Iso-C, unequal steps": ("Iso-C, alone", "Iso-C, data parallel"),
    "Muon, unequal steps": ("Muon, alone", "Muon, data parallel"),
}
"""Case -> the two baselines between which its share is measured."""


def best(results: Results, prefix: str) -> tuple[str, float, list[float]]:
    """Return the name, the rate and the seeds' losses with the lowest mean, among the runs whose names begin so."""
    trials = (
        (name, rate, losses)
        for name, run in results.items()
        if f"{name}:".startswith(f"{prefix}:")
        for rate, losses in zip(run["rates"], run["losses"], strict=True)
    )
    return min(trials, key=lambda trial: fmean(trial[2]))


def share(alone: Sequence[float], ours: Sequence[float], parallel: Sequence[float]) -> str:
    """Return the share of data parallel's gain for the mean losses, and its range over the seeds."""
    seeds = [(a - o) / (a - p) for a, o, p in zip(alone, ours, parallel, strict=True)]
    mean = (fmean(alone) - fmean(ours)) / (fmean(alone) - fmean(parallel))
    return f"{mean:.0%} ({min(seeds):.0%} to {max(seeds):.0%})"


def table(results: Results) -> Iterator[str]:
    """Yield a row for each run at its best rate. A share needs both of its baselines."""
    yield "| Case | Outer step | Inner rate | Held-out loss (range) | Share of the gain |"
    yield "|---|---|---|---|---|"
    cases = {name.partition(": ")[0] for name in results}
    for name in results:
        (case, _, rule), (_, rate, losses), gain = name.partition(": "), best(results, name), ""
        if case in SHARES and cases.issuperset(SHARES[case]):
            alone, parallel = (best(results, baseline)[2] for baseline in SHARES[case])
            gain = share(alone, losses, parallel)
        loss = f"{fmean(losses):.3f} ({min(losses):.3f} to {max(losses):.3f})"
        yield f"| {case} | {rule} | {rate:g} | {loss} | {gain} |"
