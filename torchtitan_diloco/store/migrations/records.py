"""Derive today's fields from what runs before 1.0 recorded: events, reports, slot records and Lighthouse marks.

Events, reports and slot records had some facts only in their sentences.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torchtitan_diloco.outer.history.rollback import standing

_ABSENT_PUBLISHER = re.compile(r"island (\d+), which runs milestones\.command, was not in the run")

_FAILURES = {
    "no island has made a step since it last applied the fragment": "idle",
    "no delta is finite": "no_finite_delta",
    "the outer step is not finite": "outer_step_not_finite",
}
_OUTLIER = re.compile(r"the delta of island (\d+) is an outlier: ([^;]*)")


def brief_of_wait(why: str) -> str:
    """Return the ``brief`` of a `waiting` event. Before 0.6.0, a semicolon marked where the details begin."""
    return why.partition(";")[0]


def is_download(why: str) -> bool:
    """Return the ``is_download`` of a `waiting` event."""
    return why.startswith(("its state", "a peer's state"))


def is_planned(reason: str) -> bool:
    """Return the ``is_planned`` of a `drain` event, or of the stop in a report."""
    return reason.startswith(("SIG", "the job ends at"))


def absent_publisher(alerts: Iterable[str]) -> int | None:
    """Return the ``absent_publisher`` of an `alert` event, or of a report with these alerts."""
    return next((int(found[1]) for found in map(_ABSENT_PUBLISHER.match, alerts) if found), None)


def marks_from_numbers(
    numbers: Callable[[str], dict[int, int]], run_id: str, generation: int, now: float
) -> list[dict[str, Any]]:
    """Return the fields of today's marks, from those that islands before 0.8.0 left at a Lighthouse.

    A Lighthouse holds marks for as long as it runs. The old ones have no times or tokens, so slots stand in for the
    tokens.

    Args:
        numbers: Returns each island's latest number under a name. That of the run holds the progress.
    """
    marks: list[dict[str, Any]] = [
        {"island": island, "standing": progress} for island, progress in numbers(run_id).items()
    ]
    most = (
        standing(generation + 1, 0) - 1
    )  # so that no history of this generation takes precedence over the end
    for island, length in numbers(f"{run_id}/end/{generation}").items():
        marks.append({"island": island, "standing": most, "length": length, "ended": now})
    return marks


def migrate_slot_record(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a slot's record from a hub's journal, manifest or result log with today's fields.

    Before 1.0, only its sentence told why the slot failed. One journal can hold the lines of several releases.
    """
    if "outliers" in stored:
        return stored
    reason = dict(stored).get("reason", "")
    return {**stored, "failure": _FAILURES.get(reason), "outliers": dict(_OUTLIER.findall(reason))}
