"""The tables and the plot of docs/measurements.md."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.speed_up import arms
from benchmarks.speed_up.arms import ALONE, FLEET, STEPS, TORCHFT, Arm
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import REAL, VIRTUAL, NotRun

SYNC_EVERY = 60


class Case(NamedTuple):
    engine: str
    fleet: Arm
    steps: int = STEPS
    torchft: Arm | None = None


CASES = [
    Case(REAL, FLEET, torchft=TORCHFT),
    Case(VIRTUAL, FLEET, STEPS // 4),
    Case(VIRTUAL, FLEET, STEPS // 2),
    Case(VIRTUAL, FLEET, torchft=TORCHFT),
    Case(VIRTUAL, FLEET, 2 * STEPS),
    Case(VIRTUAL, arms.FLEET_SLOW_LINK, torchft=arms.TORCHFT_SLOW_LINK),
    Case(VIRTUAL, arms.QUARTER_SPEED),
    Case(VIRTUAL, arms.QUARTER_SPEED_SLOW_LINK),
    Case(VIRTUAL, arms.QUEUED),
]


def table(comparison: Comparison, cases: list[Case]) -> Iterator[str]:
    """Yield a row for each case whose runs exist or can be trained."""
    yield "| Run with | Islands | Compute | Rounds | Held-out loss | Speed-up | TorchFT's time over ours |"
    yield "|---|---|---|---|---|---|---|"
    for engine, fleet, steps, torchft in cases:
        with suppress(NotRun):
            cells = [engine, fleet.name, f"{fleet.compute:.2f}", str(steps // SYNC_EVERY)]
            cells.append(f"{comparison.end_point(engine, fleet, steps).loss:.3f}")
            cells.append(str(comparison.ratio(engine, fleet, steps, ALONE)))
            cells.append(str(comparison.ratio(engine, fleet, steps, torchft)) if torchft else "")
            yield f"| {' | '.join(cells)} |"


def settings_table(comparison: Comparison) -> Iterator[str]:
    """Yield the result of each search that has been run."""
    yield "| Arm | Trials | Best settings |"
    yield "|---|---|---|"
    for arm in (FLEET, ALONE, TORCHFT, arms.TORCHFT_SLOW_LINK):
        with suppress(NotRun):
            best, trials = comparison.search(arm)
            settings = ", ".join(
                f"{key.removeprefix('semi_sync.')} = {value:g}" for key, value in best.items()
            )
            yield f"| {arm.name} | {trials} | {settings} |"


def plot(comparison: Comparison, path: Path) -> None:
    """Draw the real trainers' held-out loss against time. Raises NotRun."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.2), layout="constrained")
    panel = figure.subplots()
    unit, target = comparison.end_point(REAL, FLEET, STEPS)
    names = {
        FLEET: "Three islands, this package",
        TORCHFT: "Three islands, TorchFT",
        ALONE: "The fastest island alone",
    }
    for color, (arm, name) in enumerate(names.items()):
        lengths = [STEPS] if arm == FLEET else comparison.bracket(REAL, FLEET, STEPS, arm)
        for length in lengths:
            curves = [np.array(outcome["curve"]).T for outcome in comparison.outcomes(REAL, arm, length)]
            times = np.mean([time for time, _ in curves], axis=0) / unit
            losses = np.mean([loss for _, loss in curves], axis=0)
            panel.plot(
                times, losses, f"C{color}-o", markevery=[-1], label=name if length == lengths[0] else None
            )
        if arm != FLEET:
            ratio = comparison.ratio(REAL, FLEET, STEPS, arm).mean
            panel.plot(ratio, target, f"C{color}|", markersize=12)
            panel.annotate(
                f"{ratio:.2f} times as long", (ratio, target), (0, -20 - 12 * (color - 1)),
                textcoords="offset points", ha="center", color=f"C{color}",
            )  # fmt: skip
    panel.axhline(target, color="k", linestyle=":", linewidth=1)
    panel.set(xlabel="Time, relative to this package's run", ylabel="Held-out loss")
    panel.set(xlim=(0, None), ylim=(target - 0.15, target + 0.6))
    panel.legend(frameon=False)
    panel.grid(alpha=0.3)
    figure.savefig(path, dpi=130)
