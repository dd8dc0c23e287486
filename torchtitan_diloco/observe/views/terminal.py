"""Tables for the terminal. Text from a run is never interpreted as markup or control sequences."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import wrap

import rich.table
from rich import box
from rich.cells import cell_len
from rich.console import Console, Group
from rich.text import Text

from torchtitan_diloco.observe.views.alerts import alert_line
from torchtitan_diloco.observe.views.completion import node_table
from torchtitan_diloco.observe.views.losses import held_out_island_table
from torchtitan_diloco.observe.views.scores import score_table
from torchtitan_diloco.observe.views.sources import source_table
from torchtitan_diloco.observe.views.status import (
    FINISHED,
    NEEDS_ATTENTION,
    TRAINING,
    headline,
    island_notes,
    remarks,
    run_notes,
    status_table,
    token_table,
)
from torchtitan_diloco.observe.views.tables import Column, Row, Table, filled, printable

STYLES = {
    "training": "green",
    "waiting": "yellow",
    "healing": "blue",
    "unmerged": "magenta",
    "silent": "red",
    "down": "red",
    "failed": "red",
    "out of data": "yellow",
    FINISHED: "green",
    NEEDS_ATTENTION: "red",
}
WIDTH = 80
TEXT_WIDTH = 20
"""A longer name continues on the next line of its cell."""
GAP = 2  # between columns
BRIEF = (
    "id", "state", "site", "step", "loss", "tokens_per_s", "walltime_left_s", "jobs_left", "checkpoint_age_s",
    "stall_share",
)  # fmt: skip
"""The columns of `status` without --details, the most important first."""
BRIEF_SCORES = 6


def wide_console() -> Console:
    """Standard output. In a pipe or file, each table row stays on one line."""
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 1000
    return console


def status_screen(status: Row, width: int, *, details: bool = False) -> Group:
    """Return the verdict, the islands' table and the notes. With ``details``, show every figure in several tables."""
    verdict = status["verdict"]
    alerts = [alert_line(alert["kind"], alert["message"]) for alert in status["alerts"]]
    totals = [headline(status)] if details else wrap(headline(status, with_progress=False), min(width, WIDTH))
    notes = [*totals, *run_notes(status), *island_notes(status)]
    color = "yellow" if verdict["state"] == TRAINING and verdict["reason"] else STYLES[verdict["state"]]
    return Group(
        Text(printable(f"{status['run']}: {verdict['text']}"), f"bold {color}"),
        *(_all_tables(status, width) if details else _brief_tables(status, width)),
        "",
        *(Text(printable(note)) for note in notes),
        *warning_lines(remarks(status)),
        *(Text(printable(alert), "bold red") for alert in alerts),
    )


def _brief_tables(status: Row, width: int) -> Iterator[rich.table.Table | str]:
    yield from brief_grid(status_table(status), width, BRIEF)
    yield from brief_grid(node_table(status["islands"]), width)
    if (scores := score_table(status)).rows:
        yield from grids(scores.columns, scores.rows[:BRIEF_SCORES], min(width, WIDTH))
    if len(scores.rows) > BRIEF_SCORES:
        yield f"--details shows all {len(scores.rows):,} scores"


def _all_tables(status: Row, width: int) -> Iterator[rich.table.Table | str]:
    for table in (
        status_table(status),
        token_table(status),
        node_table(status["islands"]),
        held_out_island_table(status),
        source_table(status),
        score_table(status),
    ):
        if table.rows:
            yield from grids(table.columns, table.rows, width)
            yield from filter(None, [table.caption])


def warning_lines(warnings: Iterable[str]) -> list[Text]:
    return [Text(printable(f"warning: {warning}"), "yellow") for warning in warnings]


def brief_grid(table: Table, width: int, keys: Sequence[str] = ()) -> Iterator[rich.table.Table | str]:
    """Yield one table within ``width`` and 80 columns, with as many of the columns ``keys`` as fit. The default is all.

    Empty columns are left out, and titles wrap.
    """
    known = {column.key: column for column in filled(table.columns, table.rows)}
    widths: dict[Column, int] = {}
    for column in (known[key] for key in keys or known if key in known):
        title = column.title.rsplit(" ", 1)  # on at most two lines
        needed = min(TEXT_WIDTH, max(map(cell_len, [*title, *map(column.cell, table.rows)])))
        if sum(widths.values()) + GAP * len(widths) + needed <= min(width, WIDTH):
            widths[column] = needed
    if widths:
        yield from ("", _grid(widths, table.rows))


def grids(columns: Sequence[Column], rows: Sequence[Row], width: int) -> Iterator[rich.table.Table | str]:
    """Split a table into parts that fit ``width``. Each repeats the first column."""
    needs = {c: GAP + max(map(cell_len, [c.title, *map(c.cell, rows)])) for c in columns}
    parts = [list(columns[:2])]
    for column in columns[2:]:
        if sum(needs[c] for c in (*parts[-1], column)) > width:
            parts.append([columns[0]])
        parts[-1].append(column)
    for part in parts:
        yield from ("", _grid(dict.fromkeys(part), rows))


def _grid(widths: Mapping[Column, int | None], rows: Sequence[Row]) -> rich.table.Table:
    grid = rich.table.Table(box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1), show_edge=False, pad_edge=False)
    for column, width in widths.items():
        grid.add_column(
            Text(column.title), justify="right" if column.numeric else "left", overflow="fold", width=width
        )
    for row in rows:
        grid.add_row(
            *(Text(c.cell(row), STYLES.get(row[c.key], "") if c.key == "state" else "") for c in widths)
        )
    return grid
