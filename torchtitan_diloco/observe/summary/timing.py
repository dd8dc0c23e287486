"""Find a lasting stall of an island, and its cause."""

from collections import Counter

from msgspec import Struct

from torchtitan_diloco.observe.summary import records

WINDOW_S = 10.0
"""A window has a slot of every fragment, and lasts at least this long."""
WINDOWS = 3
LEAST_SHARE = 0.25
"""A stall lasts if it takes this share of each of the latest windows. A join or an outage affects only one or two."""


class StallMeter(Struct):
    """Follows the slots of one incarnation."""

    island: int
    finding: str = ""
    _shares: list[float] = []
    _began: float | None = None
    _window: list[records.Round] = []

    def add(self, event: records.Round, t: float, fragments: int) -> None:
        """Count a slot that ended at ``t``."""
        if self._began is None:
            self._began = t
            return
        self._window.append(event)
        if len(self._window) < fragments or t - self._began < WINDOW_S:
            return
        stall_s = sum(each.stall_s or 0.0 for each in self._window)
        self._shares.append(min(1.0, stall_s / (t - self._began)))
        del self._shares[:-WINDOWS]
        self.finding = ""
        if len(self._shares) == WINDOWS and min(self._shares) >= LEAST_SHARE:
            self.finding = (
                f"island {self.island} waits for {self._shares[-1]:.0%} of its time, {self._cause(stall_s)}"
            )
        self._began = t
        self._window = []

    def _cause(self, stall_s: float) -> str:
        """Name the cause of the window's stall, and the remedy."""
        late: Counter[int] = Counter()
        for event in self._window:
            late.update(dict(event.late_s))
        island, late_s = max(late.items(), key=lambda item: item[1], default=(0, 0))
        stride = self._window[-1].stride
        if late_s < stall_s / 2:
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
