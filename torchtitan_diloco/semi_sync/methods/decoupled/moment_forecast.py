"""Decide which of a decoupled island's deltas carry its optimizer's moments."""

from collections import defaultdict, deque
from collections.abc import Mapping

from torchtitan_diloco.outer.moments import MomentSchedule

HISTORY = 2  # so that a single late delta does not shift the forecast


class MomentForecast:
    """The hub averages moments in every n-th merge of a fragment. An island sends them with the delta for that merge.

    Over a spool or a slow link that is not the next merge, so the island expects to miss as many as it did lately.
    Used in the gateway's training thread.
    """

    def __init__(self, periods: Mapping[str, int]) -> None:
        self._schedule = MomentSchedule(periods)
        # By fragment, the version that its last delta creates if it misses no merge.
        self._on_time: dict[int, int] = {}
        self._missed: dict[int, deque[int]] = defaultdict(lambda: deque(maxlen=HISTORY))

    def due(self, index: int, version: int) -> tuple[str, ...]:
        """Return the moments to send with a fragment whose newest known version is ``version``."""
        return self._schedule.due(version + 1 + min(self._missed[index], default=0))

    def sent(self, index: int, version: int) -> None:
        self._on_time[index] = version + 1

    def merged(self, index: int, version: int) -> None:
        """Record the version that the fragment's last delta went into."""
        self._missed[index].append(max(0, version - self._on_time[index]))
