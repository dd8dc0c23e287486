"""Derive today's fields from what earlier releases recorded: events, reports and slot records.

Before 1.0, events, reports and slot records had some facts only in their sentences.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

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


def migrate_slot_record(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a slot's record from a hub's journal, manifest or result log with today's fields.

    Before 1.0, only its sentence told why the slot failed. One journal can hold the lines of several releases.
    """
    if "outliers" in stored:
        return stored
    reason = dict(stored).get("reason", "")
    return {**stored, "failure": _FAILURES.get(reason), "outliers": dict(_OUTLIER.findall(reason))}
