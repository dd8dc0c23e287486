"""The facts that event logs and stored reports before 1.0 have only in their sentences."""

import re
from collections.abc import Iterable

_ABSENT_PUBLISHER = re.compile(r"island (\d+), which runs milestones\.command, was not in the run")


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
