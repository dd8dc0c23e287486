"""Tables for the terminal. Text from a run is never interpreted as markup or control sequences."""

from collections.abc import Iterable, Iterator, Sequence

import rich.table
from rich import box
from rich.cells import cell_len
from rich.console import Console, Group
from rich.text import Text

from torchtitan_diloco.observe.views.alerts import alert_line
from torchtitan_diloco.observe.views.held_out import island_table
from torchtitan_diloco.observe.views.status import COLUMNS, detail, headline, remarks, token_table
from torchtitan_diloco.observe.views.tables import Column, Row, printable

STYLES = {
    "training": "green",
    "waiting": "yellow",
    "healing": "blue",
    "unmerged": "magenta",
    "silent": "red",
    "down": "red",
    "failed": "red",
}


def wide_console() -> Console:
    """Standard output. In a pipe or file, each table row stays on one line."""
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 1000
    return console


def status_screen(status: Row, width: int) -> Group:
    rows, tokens, held_out = status["islands"], token_table(status), island_table(status)
    return Group(
        Text(printable(f"{status['run']}: {headline(status)}"), "bold"),
        *grids(COLUMNS, rows, width),
        *(grids(tokens.columns, tokens.rows, width) if tokens.rows else ()),
        *(grids(held_out.columns, held_out.rows, width) if held_out.rows else ()),
        *(Text(printable(f"island {row['id']}: {detail(row)}")) for row in rows if detail(row)),
        *warning_lines(remarks(status)),
        *(
            Text(printable(alert_line(alert["kind"], alert["message"])), "bold red")
            for alert in status["alerts"]
        ),
    )


def warning_lines(warnings: Iterable[str]) -> list[Text]:
    return [Text(printable(f"warning: {warning}"), "yellow") for warning in warnings]


def grids(columns: Sequence[Column], rows: Sequence[Row], width: int) -> Iterator[rich.table.Table | str]:
    """Split a table into parts that fit ``width``. Each repeats the first column."""
    needs = {c: 2 + max(map(cell_len, [c.title, *map(c.cell, rows)])) for c in columns}
    parts = [list(columns[:2])]
    for column in columns[2:]:
        if sum(needs[c] for c in (*parts[-1], column)) > width:
            parts.append([columns[0]])
        parts[-1].append(column)
    for part in parts:
        grid = rich.table.Table(box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1), show_edge=False, pad_edge=False)
        for column in part:
            grid.add_column(
                Text(column.title), justify="right" if column.numeric else "left", overflow="fold"
            )
        for row in rows:
            grid.add_row(
                *(Text(c.cell(row), STYLES.get(row[c.key], "") if c.key == "state" else "") for c in part)
            )
        yield from ("", grid)
