"""Tables and the formats of their cells, which the terminal, CSV files and web pages share."""

import csv
import io
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

Row = Mapping[str, Any]

count = "{:,.0f}".format
loss = "{:.4f}".format
percent = "{:.1%}".format


class Column(NamedTuple):
    key: str
    title: str
    format: Callable[[Any], str] = str

    @property
    def numeric(self) -> bool:
        return self.format is not str

    def cell(self, row: Row) -> str:
        value = row[self.key]
        return "-" if value in (None, "") else printable(self.format(value))


class Table(NamedTuple):
    title: str
    columns: Sequence[Column]
    rows: Sequence[Row]
    caption: str = ""


def short_count(number: float) -> str:
    """Format a count of a million or more as the papers do, such as 280B."""
    rounded = float(f"{number:.3g}")
    for unit, symbol in ((1e12, "T"), (1e9, "B"), (1e6, "M")):
        if rounded >= unit:
            return f"{rounded / unit:g}{symbol}"
    return count(number)


def filled(columns: Sequence[Column], rows: Sequence[Row]) -> list[Column]:
    """Return the columns that have a value in any row."""
    return [column for column in columns if any(row.get(column.key) not in (None, "") for row in rows)]


def printable(text: str) -> str:
    """Replace control characters, which a terminal would interpret."""
    return "".join(character if character.isprintable() else " " for character in text)


def to_csv(keys: Sequence[str], rows: Sequence[Row]) -> str:
    """Write unformatted values. Text that a spreadsheet would evaluate gets a leading apostrophe."""

    def literal(value: object) -> object:
        if not isinstance(value, str):
            return value
        text = printable(value)
        return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text

    out = io.StringIO()
    csv.writer(out).writerow(keys)
    writer = csv.writer(out, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerows([literal(row[key]) for key in keys] for row in rows)
    return out.getvalue()
