"""Follow how late a decoupled island's uploads arrive, for its alerts and for the timing of its optimizer's moments."""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping

from torchtitan_diloco.outer.slots import MomentSchedule
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.runtime import time

# An upload is slow if it exceeds both.
SLOW_INTERVALS = 2
SLOW_S = 10.0
RECOVERED = 8  # late but merged deltas, after which a dropped one was an outage and not a slow link
LOW_DISCOUNT = 0.3  # by default, that of a delta which has missed three merges
# Staleness is lasting once it exceeds both. An outage leaves two stale deltas of each fragment.
STALE_MERGES = 2  # per fragment
STALE_S = 600.0
SMOOTHING = 0.1
REMEDY = "check the link, raise semi_sync.sync_every or choose a smaller semi_sync.codec.wire"
SPOOL_REMEDY = "over a spool, first shorten the mirror's period (every_s in [[hub.mirrors]])"
FORECAST_HISTORY = 2  # deltas per fragment, so that a single late one does not shift the forecast


class Uplink:
    """Estimates the duration of the uploads, and raises alerts if they are slow or stale.

    It is sampled once per inner step, in the gateway's training thread. ``address`` names the hub or the spool.
    """

    def __init__(self, trace: Trace, address: str) -> None:
        self._trace = trace
        self._address = address
        self._elapsed_s: dict[int, float] = {}  # of each upload under way
        self._busy_s = 0.0
        self._alerted = False
        self._owed = 0  # merges until the alert about a dropped delta ends
        self._stale = 0  # merges in a row with a low discount
        self._stale_since = 0.0
        self._is_lastingly_stale = False
        self.upload_s = 0.0
        """The time that the link needs per fragment."""

    def begin(self, number: int) -> None:
        self._elapsed_s[number] = 0.0

    def sample(
        self, unfinished: Collection[int], step_s: float, sync_every: int, is_stale: bool = True
    ) -> None:
        """Add a step during which the hub was reachable, and after which these uploads are still under way.

        A slow upload is harmless unless a delta ``is_stale``, because the hub may have waited for it.
        """
        if not self._elapsed_s:
            return
        self._busy_s += step_s
        longest_s = max(self._elapsed_s.values()) + step_s
        count = len(self._elapsed_s)
        self._elapsed_s = {n: seconds + step_s for n, seconds in self._elapsed_s.items() if n in unfinished}
        if finished := count - len(self._elapsed_s):
            weight = SMOOTHING if self.upload_s else 1.0  # the first sample starts the average
            self.upload_s += weight * (self._busy_s / finished - self.upload_s)
            self._busy_s = 0.0
        if is_stale and longest_s > max(SLOW_S, SLOW_INTERVALS * sync_every * step_s):
            self._alert(
                f"an upload to {self._address} takes more than {SLOW_INTERVALS} sync intervals ({longest_s:.0f} s), so "
                f"its updates are stale; {REMEDY}"
            )

    def discounted(self, discount: float, fragments: int) -> None:
        """Add a merged delta, which has kept this share of its weight."""
        if not self._stale:
            self._stale_since = time.monotonic()
        self._stale = self._stale + 1 if discount < LOW_DISCOUNT else 0
        is_lasting = self._stale > STALE_MERGES * fragments and time.monotonic() - self._stale_since > STALE_S
        if is_lasting != self._is_lastingly_stale:
            self._is_lastingly_stale = is_lasting
            text = f"its updates reach {self._address} so late that they keep {discount:.0%} of their weight; {REMEDY}"
            self._trace.alert("stale", f"{text}; {SPOOL_REMEDY}" if is_lasting else "")

    def dropped(self) -> None:
        self._owed = RECOVERED
        self._alert(
            f"its updates reached {self._address} too late for semi_sync.decoupled.max_staleness and were dropped; {REMEDY}"
        )

    def merged_late(self) -> None:
        self._owed -= 1
        if self._owed == 0:
            self.merged_on_time()

    def merged_on_time(self) -> None:
        self._owed = 0
        if self._alerted:
            self._alerted = False
            self._trace.alert("link", "")

    def _alert(self, message: str) -> None:
        if not self._alerted:
            self._alerted = True
            self._trace.alert("link", message)


class MomentForecast:
    """Decides which of the island's deltas carry its optimizer's moments.

    The hub averages moments in every n-th merge of a fragment. An island sends them with the delta for that merge.
    Over a spool or a slow link that is not the next merge, so the island expects to miss as many as it did lately.
    Used in the gateway's training thread.
    """

    def __init__(self, periods: Mapping[str, int]) -> None:
        self._schedule = MomentSchedule(periods)
        # By fragment, the version that its last delta creates if it misses no merge.
        self._on_time: dict[int, int] = {}
        self._missed: dict[int, deque[int]] = defaultdict(lambda: deque(maxlen=FORECAST_HISTORY))

    def due(self, index: int, version: int) -> tuple[str, ...]:
        """Return the moments to send with a fragment whose newest known version is ``version``."""
        return self._schedule.due(version + 1 + min(self._missed[index], default=0))

    def sent(self, index: int, version: int) -> None:
        self._on_time[index] = version + 1

    def merged(self, index: int, version: int) -> None:
        """Record the version that the fragment's last delta went into."""
        self._missed[index].append(max(0, version - self._on_time[index]))
