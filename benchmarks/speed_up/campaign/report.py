"""The campaign's tables and plot, for the README and docs/measurements.md."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import fmean

from benchmarks.speed_up.campaign.arms import ALONE, HUB, LIGHTHOUSE, STOCK
from benchmarks.speed_up.campaign.calendar import WEEK_H, Calendar
from benchmarks.speed_up.campaign.comparison import outcomes
from benchmarks.speed_up.comparison import SEEDS
from benchmarks.speed_up.report import header, row
from benchmarks.speed_up.results import NotRun, Results

TITLES = {
    HUB: "This package with a hub",
    LIGHTHOUSE: "This package with a Lighthouse",
    STOCK: "TorchTitan's own TorchFT",
    ALONE: "The largest site alone",
}


def summary(results: Results) -> Iterator[str]:
    """Yield the means over the weeks, for each arm whose runs exist."""
    yield from header(
        "Training with", "Final held-out loss", "Tokens in the final model", "Times a person was needed"
    )
    for arm, title in TITLES.items():
        with suppress(NotRun):
            weeks = outcomes(results, arm)
            yield row(
                title,
                f"{fmean(week['loss'] for week in weeks):.3f}",
                f"{fmean(week['tokens'] for week in weeks) / 1e6:.2f} million",
                f"{sum(sum(week['calls'].values()) for week in weeks)} in {len(weeks)} weeks",
            )


def by_week(results: Results) -> Iterator[str]:
    """Yield each week's figures, for each arm whose runs exist."""
    yield from header(
        "Training with",
        "Final held-out loss",
        "Million tokens",
        "Person needed",
        "Schedule done",
        "Last hour",
    )
    for arm, title in TITLES.items():
        with suppress(NotRun):
            weeks = outcomes(results, arm)
            yield row(
                title,
                ", ".join(f"{week['loss']:.3f}" for week in weeks),
                ", ".join(f"{week['tokens'] / 1e6:.2f}" for week in weeks),
                ", ".join(str(sum(week["calls"].values())) for week in weeks),
                ", ".join(f"{week['of_plan']:.0%}" for week in weeks),
                ", ".join(f"{week['hour']:.0f}" for week in weeks),
            )


def plot(results: Results, path: Path) -> None:
    """Draw the first week's held-out losses above its calendar. Raises NotRun."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.0), layout="constrained")
    losses, jobs = figure.subplots(2, sharex=True, height_ratios=(4, 1))
    weeks = {title: outcomes(results, arm, SEEDS[:1])[0] for arm, title in TITLES.items()}
    for title, week in weeks.items():
        points = [*week["curve"], (week["hour"], week["loss"])]
        days = [hour / 24 for hour, _ in points]
        losses.plot(days, [loss for _, loss in points], "-o", markevery=[-1], label=title)
    best = min(week["loss"] for week in weeks.values())
    losses.set(ylabel="Held-out loss", ylim=(best - 0.05, best + 0.95))
    losses.legend(frameon=False, loc="lower left")
    losses.grid(alpha=0.3)
    calendar = Calendar.draw(SEEDS[0])
    for site, own in enumerate(calendar.jobs):
        bars = [(begin / 24, (end - begin) / 24) for begin, end in own]
        jobs.broken_barh(bars, (site - 0.35, 0.7), facecolor="0.75", edgecolor="white")
        jobs.plot(calendar.crashes[site] / 24, site, "kx")
    jobs.set_yticks(range(len(calendar.jobs)), ["Large site", "Medium site", "Small site"])
    jobs.invert_yaxis()
    jobs.set(xlabel="Day (bars are Slurm jobs, and crosses are crashes)", xlim=(0, WEEK_H / 24 + 0.1))
    figure.savefig(path, dpi=130)
