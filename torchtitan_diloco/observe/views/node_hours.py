"""What each site's Slurm jobs have cost, and will still cost, in the unit that centres grant."""

from collections.abc import Sequence
from typing import Any

from torchtitan_diloco.observe.summary.model import ACTIVE, Summary
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, percent

HOUR_S = 3600


def hours(value: float) -> str:
    return count(value) if value >= 100 else f"{value:.3g}"


COLUMNS = (
    Column("id", "island", count),
    Column("site", "site"),
    Column("nodes", "nodes", count),
    Column("node_hours", "node-hours used", hours),
    Column("node_hours_trained_share", "share trained", percent),
    Column("node_hours_left", "node-hours to go", hours),
)


def node_fields(summary: Summary, state: str, left_s: float | None) -> dict[str, Any]:
    """Return an island's fields of `status --json`. ``left_s`` is the run's remaining time with the running islands."""
    if not summary.node_s:
        return dict.fromkeys(column.key for column in COLUMNS[2:])
    has_estimate = left_s is not None and (state in ACTIVE or not left_s)
    return {
        "nodes": summary.nodes,
        "node_hours": summary.node_s / HOUR_S,
        "node_hours_trained_share": summary.trained_node_s / summary.node_s,
        "node_hours_left": summary.nodes * (left_s or 0.0) / HOUR_S if has_estimate else None,
    }


def node_table(islands: Sequence[Row], first: Sequence[Column] = ()) -> Table:
    """Return the table of those of a status's ``islands`` that have run under Slurm."""
    rows = [row for row in islands if row.get("node_hours")]
    caption = "The hours to go assume that the sites which are running now keep running."
    return Table("Node-hours", [*first, *COLUMNS], rows, caption)
