"""The held-out loss of each source: its curve, and how far it is above its best. Those that got worse come first."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from torchtitan_diloco.observe.scores import mean_loss
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, loss

TITLE = "Held-out loss by source"
SHOWN_SOURCES = 8
"""The sources that a chart or a brief table shows at first."""
NAMED_SOURCES = 3
WORSE_NATS = 0.01
"""A source has got worse if its loss is this far above its best."""

COLUMNS = (
    Column("source", "source"),
    Column("step", "step", count),
    Column("held_out_loss", "held-out loss", loss),
    Column("above_best", "above its best", "{:+.4f}".format),
    Column("share", "share of the mixture", lambda share: f"{100 * share:.3g}%"),
)


class Validation(NamedTuple):
    """The finite losses of one state of the model, by source. ``t`` is in seconds since the run's first event."""

    t: float
    step: int
    losses: dict[str, float]


def validations_of(run: Run, starts: Mapping[int, float]) -> list[Validation]:
    """Return the run's validations in order. Those of several islands at the same step and slot are averaged.

    ``starts`` has the ``curves.start_times``.
    """
    groups: dict[tuple[int, int | None], list[Validation]] = defaultdict(list)
    for island, summary in run.summaries().items():
        for point in summary.source_losses.all():
            finite = {
                name: value for name, value in summary.losses_by_source(point).items() if value is not None
            }
            groups[point.step, point.slot].append(Validation(starts[island] + point.t, point.step, finite))
    return sorted(map(_averaged, groups.values()), key=lambda each: each.t)


def _averaged(group: Sequence[Validation]) -> Validation:
    first = min(group, key=lambda each: each.t)
    if all(each.losses == first.losses for each in group):
        return first
    names = dict.fromkeys(name for each in group for name in each.losses)
    return first._replace(
        losses={name: fmean(each.losses[name] for each in group if name in each.losses) for name in names}
    )


def source_rows(run: Run) -> list[Row]:
    """Return a row of `COLUMNS` for each source, from the islands that have validated it at the latest step."""
    latest: dict[str, dict[int, list[Summary]]] = defaultdict(lambda: defaultdict(list))
    for summary in run.summaries().values():
        if last := summary.held_out.last():
            for name in summary.held_out_sources:
                latest[name][last.step].append(summary)
    history = validations_of(run, dict.fromkeys(run.islands, 0.0))  # their times do not matter here
    rows = []
    for name, by_step in latest.items():
        step = max(by_step)
        value = mean_loss([summary.held_out_sources[name] for summary in by_step[step]])
        earlier = [each.losses[name] for each in history if each.step < step and name in each.losses]
        rise = None if value is None or not earlier else value - min(earlier)
        rows.append(
            {
                "source": name,
                "step": step,
                "held_out_loss": value,
                "above_best": rise if rise and rise > 0 else None,
                "share": by_step[step][0].mixture.get(name),
            }
        )
    return sorted(rows, key=_rank)


def _rank(row: Row) -> tuple[float, float]:
    """Sort by the rise, with a loss that is not finite first, and then by the share."""
    rise = math.inf if row["held_out_loss"] is None else row["above_best"] or 0.0
    return -rise, -(row["share"] or 0.0)


def source_table(status: Row) -> Table:
    return Table(TITLE, COLUMNS, status.get("sources", []))


def source_table_of_runs(runs: Sequence[Run], most: int | None = None) -> Table:
    """Return the first ``most`` sources of each run, or all."""
    by_run = [[{"run": run.name, **row} for row in source_rows(run)] for run in runs]
    is_cut = most is not None and any(len(rows) > most for rows in by_run)
    caption = "The HTML and CSV files have all sources." if is_cut else ""
    return Table(
        TITLE, [Column("run", "run"), *COLUMNS], [row for rows in by_run for row in rows[:most]], caption
    )


def worse_sources(status: Row) -> Iterator[str]:
    """Name the sources that have got worse, if any."""
    rows = status.get("sources", [])
    worse = [row for row in rows if (row["above_best"] or 0.0) >= WORSE_NATS]
    if worse:
        named = ", ".join(f"{row['source']} +{row['above_best']:.3f}" for row in worse[:NAMED_SOURCES])
        most = ", most of all" if len(worse) > NAMED_SOURCES else ":"
        yield f"the held-out loss is above its best on {len(worse)} of {len(rows)} sources{most} {named}"
