"""Meters of an island's time, which a summary's builder feeds with events: stalls, sync delays and billed node time."""

import math
from collections import Counter

from msgspec import Struct

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.model import RECENT, Summary
from torchtitan_diloco.observe.summary.sync_phases import describe_limit, has_phases, usual_phases
from torchtitan_diloco.util.durations import usual_s

STALL_WINDOW_S = 10.0
"""A window has a slot of every fragment, and lasts at least this long."""
STALL_WINDOWS = 3
STALL_SHARE = 0.25
"""A stall lasts if it takes this share of each of the latest windows. A join or an outage affects only one or two."""
SYNC_STALL_SHARE = 0.05
"""The same for a stall in the phases of a sync, which an overlap should hide completely."""


class StallMeter(Struct):
    """Finds a lasting stall, and its cause, in the slots of one incarnation."""

    island: int
    start: records.Start | None = None
    finding: str = ""
    _shares: list[float] = []
    _began: float | None = None
    _window: list[records.Round] = []

    def add(self, event: records.Round, t: float, summary: Summary) -> None:
        """Count a slot that ended at ``t``."""
        if self._began is None:
            self._began = t
            return
        self._window.append(event)
        if len(self._window) < summary.fragments or t - self._began < STALL_WINDOW_S:
            return
        stall_s = sum(each.stall_s or 0.0 for each in self._window)
        self._shares.append(min(1.0, stall_s / (t - self._began)))
        del self._shares[:-STALL_WINDOWS]
        self.finding = ""
        if len(self._shares) == STALL_WINDOWS and (cause := self._cause(stall_s, summary.step_s)):
            self.finding = f"island {self.island} waits for {self._shares[-1]:.0%} of its time, {cause}"
        self._began = t
        self._window = []

    def _cause(self, stall_s: float, step_s: float) -> str:
        """Name the cause of the window's stall, and the remedy; "" if the stall is too short to matter."""
        share = min(self._shares)
        if share < SYNC_STALL_SHARE:
            return ""
        late: Counter[int] = Counter()
        for event in self._window:
            late.update(dict(event.late_s))
        island, late_s = max(late.items(), key=lambda item: item[1], default=(0, 0))
        stride = self._window[-1].stride
        is_in_sync = late_s < stall_s / 2
        if is_in_sync and self.start and (limit := describe_limit(self._window, self.start, step_s)):
            return limit
        if share < STALL_SHARE:
            return ""
        if is_in_sync:
            return (
                "mostly for transfers and merges; `torchtitan-diloco plan` recommends an overlap and a codec"
            )
        if stride is None:
            return (
                f"because island {island} is slower; set semi_sync.keep_pace = true at all sites "
                "(docs/guides/methods.md#unequal-islands)"
            )
        if stride > 1:
            return (
                f"because its step takes {stride:.1f} steps of the fastest island, and too few fit between two syncs; "
                "lower its batch size, or raise semi_sync.sync_every"
            )
        return (
            f'because island {island} is late for the syncs; there, set checkpoint.async_mode = "async", validate '
            "less often, or lower the batch size"
        )


class DelayMeter(Struct):
    """Measures the delay from sending a fragment to applying its result, its phases, and the sync interval.

    It keeps the times of the last ``RECENT`` merges. Medians leave out a merge that waited through an outage.
    """

    island: int
    _overlap: int = 0
    _merged_t: dict[int, float] = {}  # by fragment
    _delays: list[float] = []
    _periods: list[float] = []
    _timed: list[records.Round] = []

    def start(self, event: records.Start) -> None:
        """Begin an incarnation. The time since the previous one is no sync interval."""
        self._overlap = event.overlap
        self._merged_t.clear()
        self._timed.clear()  # the job may have other nodes

    def add(self, event: records.Round, t: float, summary: Summary) -> None:
        """Count a committed slot that the island applied at ``t``."""
        traits = method_traits(summary.method)
        if not traits.shared_anchor:
            return
        if event.fragment in self._merged_t:
            self._periods.append(t - self._merged_t[event.fragment])
        self._merged_t[event.fragment] = t
        if event.exchange_s is not None and self.island in event.participants:
            # Without the hub's clock, a result that arrives early waits for the end of the overlap.
            overlap_s = 0.0 if traits.hub_clock else self._overlap * summary.step_s
            self._delays.append(max(event.exchange_s, overlap_s))
        if has_phases(event):
            self._timed.append(event)
        del self._periods[:-RECENT], self._delays[:-RECENT], self._timed[:-RECENT]

    def update(self, summary: Summary) -> None:
        summary.sync_delay_s = usual_s(self._delays) if self._delays else None
        summary.sync_period_s = usual_s(self._periods) if self._periods else None
        summary.sync_phases_s = usual_phases(self._timed)


class NodeMeter(Struct):
    """Counts the node-seconds that Slurm bills, in ``nodes``, ``node_s`` and ``trained_node_s`` of a summary.

    A job's nodes count from its start until its latest event. The batch script writes one as it exits, unless it is killed.
    """

    _closed_s: float = 0.0  # the node-seconds before ``_since``
    _since: float = -math.inf  # in epoch seconds
    _until: float = -math.inf  # likewise
    _billed_nodes: int = 0  # from ``_since`` to ``_until``
    _trained_node_s: float = 0.0  # before the latest start
    _trained_s: float = 0.0  # likewise, but not multiplied by nodes

    def add(self, event: records.Record, summary: Summary) -> None:
        """Take an event that ``summary`` has already. Of consecutive `inner` events, the last one suffices."""
        if isinstance(event, records.Start | records.Job):
            self._open(event, summary)
        elif not isinstance(event, records.Error):  # which may come from a later job that has failed to start
            self._until = max(self._until, event.t)

    def update(self, summary: Summary) -> None:
        summary.node_s = self._node_s()
        trained_s = max(0.0, _trained_s(summary) - self._trained_s)
        summary.trained_node_s = min(summary.node_s, self._trained_node_s + summary.nodes * trained_s)

    def _open(self, event: records.Start | records.Job, summary: Summary) -> None:
        self.update(summary)
        nodes = event.nodes or 0
        # Within one job, the time since the previous event counts too, as when the job launches the ranks again.
        begin = max(event.job_start or event.t, self._until)
        self._closed_s = summary.node_s + nodes * max(0.0, event.t - begin)
        self._since = self._until = event.t
        self._billed_nodes = 0
        if isinstance(event, records.Start):
            self._trained_node_s = summary.trained_node_s
            self._trained_s = _trained_s(summary)
            self._billed_nodes = summary.nodes = nodes

    def _node_s(self) -> float:
        return self._closed_s + (self._billed_nodes and self._billed_nodes * (self._until - self._since))


def _trained_s(summary: Summary) -> float:
    """Return the time that the island's timeline shows as training."""
    return summary.totals.t - sum(summary.timeline.totals().values())
