"""Measure an island's delay, from sending a fragment to applying its result, and the sync interval to compare it with."""

from msgspec import Struct

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.observe.summary.model import RECENT, Summary
from torchtitan_diloco.util.durations import usual_s


class DelayMeter(Struct):
    """Keeps the times of the last ``RECENT`` merges. Medians leave out a merge that waited through an outage."""

    island: int
    _overlap: int = 0
    _merged_t: dict[int, float] = {}  # by fragment
    _delays: list[float] = []
    _periods: list[float] = []

    def start(self, event: records.Start) -> None:
        """Begin an incarnation. The time since the previous one is no sync interval."""
        self._overlap = event.overlap
        self._merged_t.clear()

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
        del self._periods[:-RECENT], self._delays[:-RECENT]

    def update(self, summary: Summary) -> None:
        summary.sync_delay_s = usual_s(self._delays) if self._delays else None
        summary.sync_period_s = usual_s(self._periods) if self._periods else None
