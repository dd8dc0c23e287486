"""The rules by which islands train on while a slot is stuck, which the islands and the hub share.

Timeouts that evict an island are long, because wide-area links fail for seconds at a time. Nobody waits for them: an
island trains on once its due slot has not advanced for ``STUCK_S``, and adds those steps on top of the late result.
"""

from collections.abc import Iterable
from typing import NamedTuple

from torchtitan_diloco.util.schema import Natural

STUCK_S = 2.0
"""A due slot is stuck once no payload has moved for this long, and an island that it awaits has stalled for as long."""
BACKLOG_INTERVALS = 4
"""Islands wait for results again at the latest this many sync intervals after a slot was last stuck."""
HUNG_INTERVALS = 2
"""Slots go on without an awaited island that has stalled for this many sync intervals, and for a heartbeat timeout."""
CARRIED_INTERVALS = 2
"""A delta with the steps of more sync intervals than this carries an outage."""
UNMERGED_SHARE = 0.1
"""The most of a run that islands train without their coordinator. They then learn no faster than one would alone."""
UNMERGED_INTERVALS = 2
"""In a short run, they train on for this many sync intervals all the same."""


class Outage(NamedTuple):
    """How far the islands have trained without their results, in run progress. Each island passes on the latest values.

    Attributes:
        stuck_at: The latest step at which an island has found its slot stuck.
        passed: The latest step that an island has trained while a result was overdue. The others skip to it, unless steps
            end the run.
        is_ending: An island expects the pending deltas to spend the token budget, so all wait. This is not passed on.
        interval_s: The longest time that a member usually takes for the steps of a sync interval. Nor is this passed on.
    """

    stuck_at: Natural = 0
    passed: Natural = 0
    is_ending: bool = False
    interval_s: float = 0.0

    def is_backlog(self, due: int, step: int, interval: int) -> bool:
        """Return whether a result that was ``due`` at that step is late because of the outage, so that nobody waits for it.

        The limit ends the backlog on a link that is too slow to work it off.
        """
        return due <= self.passed and step < self.stuck_at + BACKLOG_INTERVALS * interval


def latest(outages: Iterable[Outage]) -> Outage:
    known = [Outage(), *outages]
    return Outage(
        stuck_at=max(each.stuck_at for each in known),
        passed=max(each.passed for each in known),
        is_ending=any(each.is_ending for each in known),
        interval_s=max(each.interval_s for each in known),
    )


def is_carried(steps: int, interval: int) -> bool:
    """Return whether a delta of this many inner steps is too long for the outer optimizer. See ``CarriedStep``."""
    return steps > CARRIED_INTERVALS * interval


class ActivityReport(NamedTuple):
    """What an island's heartbeats say about its training loop.

    Attributes:
        idle_s: Seconds since it was last making progress.
        interval_s: Its usual time for the steps of a sync interval, or 0 before its first step.
        steady_s: Seconds since its latest long stall, or 0 during one.
    """

    idle_s: float
    interval_s: float
    steady_s: float
    outage: Outage


def outage_among(current: Iterable[ActivityReport], members: Iterable[ActivityReport]) -> Outage:
    """Return the latest outage of the ``current`` islands, with the pace of all ``members``."""
    interval_s = max((report.interval_s for report in members), default=0.0)
    return latest(report.outage for report in current)._replace(interval_s=interval_s)


def is_hung(idle_s: float, waiting: Iterable[ActivityReport], heartbeat_timeout_s: float) -> bool:
    """Return whether the islands that are ``waiting`` for a header go on without its sender.

    Islands validate, save and compile at the same steps, so a stall counts only from the end of the waiting island's own.
    """
    return any(
        min(idle_s, report.steady_s) >= max(heartbeat_timeout_s, HUNG_INTERVALS * report.interval_s)
        for report in waiting
        if report.interval_s
    )
