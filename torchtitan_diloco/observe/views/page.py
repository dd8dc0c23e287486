"""Self-contained web pages of charts and tables. assets/web/page.js draws the tables, and the charts with Plotly."""

import base64
import hashlib
import html
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib.resources import files
from string import Template
from typing import Any

import msgspec

from torchtitan_diloco.observe.views.tables import Table
from torchtitan_diloco.util.units import time_unit

Json = dict[str, Any]
Mark = tuple[float | None, float | None, str]
"""A point of a chart, and the text that the pointer shows there."""
BREAK: Mark = (None, None, "")

PALETTE = (
    "#2f6fde", "#e8790c", "#1a9c6b", "#c2409a", "#7a5cd6", "#17a2b8", "#a67c00", "#d43f3f",
    "#5b6b7f", "#7cb518", "#8c564b", "#f08cb4", "#123f8c", "#f2b134", "#0b5d46", "#9db7f0",
)  # fmt: skip
GREY = "#8793a3"


def label(text: str) -> str:
    """Escape text for Plotly, which interprets some HTML tags."""
    return html.escape(text, quote=False)


def line_trace(name: str, index: int, points: Iterable[Mark], dash: str = "solid") -> Json:
    """Build a curve in the palette's color ``index``. A value of None interrupts it."""
    marks = list(points)
    gaps = sum(y is None for _, y, _ in marks)  # a point between two gaps needs a marker
    return _scatter(name, index, marks) | {
        "mode": "lines+markers" if len(marks) < 30 or gaps > len(marks) / 10 else "lines",
        "marker": {"size": 5},
        "line": {"color": PALETTE[index % len(PALETTE)], "width": 1.8, "dash": dash},
        "showlegend": dash == "solid",
    }


def stems(name: str, index: int, tops: Sequence[Mark], bases: Sequence[float]) -> Json:
    """Build markers above the curve ``index``, each with a line down to the curve's value in ``bases``."""
    color = PALETTE[index % len(PALETTE)]
    lengths = [(y or 0.0) - base for (_, y, _), base in zip(tops, bases, strict=True)]
    down = {"symmetric": False, "array": [0] * len(lengths), "arrayminus": lengths}
    return _scatter(name, index, tops) | {
        "mode": "markers",
        "marker": {"symbol": "triangle-up", "size": 9, "color": color},
        "error_y": down | {"color": color, "thickness": 1, "width": 0},
        "showlegend": False,
    }


def stage_marks(
    places: Mapping[int, float], index: int | None = None, wording: str = "stage {}"
) -> list[Json]:
    """Build the ``shapes`` of a layout that mark each stage, by number, at its x.

    The marks of curve ``index`` have its color, and their labels have a line of their own.
    """
    color = GREY if index is None else PALETTE[index % len(PALETTE)]
    line = {"color": color, "width": 1, "dash": "dash"}
    across = {"type": "line", "line": line, "yref": "paper", "y0": 0, "y1": 1}
    beside = {
        "textposition": "end",
        "textangle": 0,
        "xanchor": "left",
        "yanchor": "top",
        "font": {"color": color},
    }
    above = "\u00a0<br>" * (index or 0)
    return [
        across | {"x0": x, "x1": x, "label": beside | {"text": above + wording.format(number)}}
        for number, x in places.items()
    ]


def trace_fields(marks: Sequence[Mark]) -> Json:
    """Return the fields of a trace with these points."""
    return {key: [mark[index] for mark in marks] for index, key in enumerate(("x", "y", "hovertext"))}


def _scatter(name: str, index: int, marks: Sequence[Mark]) -> Json:
    hover = "%{fullData.name}<br>%{hovertext}<extra></extra>"
    return {"name": label(name), "legendgroup": str(index), "hovertemplate": hover, **trace_fields(marks)}


def time_axis(title: str, longest_s: float, **options: object) -> tuple[int, Json]:
    """Return the seconds per unit of an axis, and the layout with that x axis. The page keeps a zoom if the unit changes."""
    unit, symbol = time_unit(longest_s)
    return unit, {"xaxis": axis(f"{title} ({symbol})", **options), "meta": {"unit": unit}}


def axis(title: str, **options: object) -> Json:
    return {"title": {"text": title, "standoff": 8}, **options}


def chart(
    title: str, traces: Iterable[Json], empty: str = "No data yet.", wide: bool = False, **layout: object
) -> Json:
    """Build a chart with a Plotly ``layout``. Without data it shows the text ``empty``."""
    data = [trace for trace in traces if any(y is not None for y in trace["y"])]
    return {"title": title, "wide": wide, "data": data, "layout": layout, "caption": "" if data else empty}


def table_panel(source: Table) -> Json:
    return {
        "title": source.title,
        "wide": True,
        "caption": source.caption,
        "columns": [{"key": c.key, "title": c.title, "numeric": c.numeric} for c in source.columns],
        "rows": [[column.cell(row) for column in source.columns] for row in source.rows],
    }


def table_panels(*tables: Table) -> list[Json]:
    """Return the panels of the tables that have rows."""
    return [table_panel(table) for table in tables if table.rows]


def page_content(title: str, subtitle: str, warnings: Sequence[str], panels: Sequence[Json]) -> Json:
    return {"title": title, "subtitle": subtitle, "warnings": warnings, "panels": panels}


def render_page(page: Json, refresh_s: float = 0.0) -> str:
    """Return the HTML document. With ``refresh_s`` it polls dashboard.json for new content."""
    data = msgspec.json.encode(page | {"refresh_s": refresh_s}).decode().replace("<", "\\u003c")
    return Template(_asset("page.html")).substitute(_static_parts(), data=data)


def _asset(name: str) -> str:
    return (files("torchtitan_diloco.assets") / "web" / name).read_text("utf-8")


@cache
def _static_parts() -> dict[str, str]:
    from plotly.offline import get_plotlyjs

    scripts = {"plotly": get_plotlyjs(), "script": _asset("page.js")}
    digests = (base64.b64encode(hashlib.sha256(text.encode()).digest()).decode() for text in scripts.values())
    return scripts | {"style": _asset("page.css"), "hashes": " ".join(f"'sha256-{d}'" for d in digests)}
