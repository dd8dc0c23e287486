"""Watch a decoupled island's uploads: estimate their duration, and raise an alert if the link cannot keep up."""

from collections.abc import Collection

from torchtitan_diloco.observe.events import Trace

# An upload is slow if it exceeds both.
SLOW_INTERVALS = 2
SLOW_S = 10.0
RECOVERED = 8  # late but merged deltas, after which a dropped one was an outage and not a slow link
SMOOTHING = 0.1
REMEDY = "check the link, raise semi_sync.sync_every or choose a smaller semi_sync.codec.wire"


class Uplink:
    """Sampled once per inner step, in the gateway's training thread. ``address`` names the hub or the spool."""

    def __init__(self, trace: Trace, address: str) -> None:
        self._trace = trace
        self._address = address
        self._elapsed_s: dict[int, float] = {}  # of each upload under way
        self._busy_s = 0.0
        self._alerted = False
        self._owed = 0  # merges until the alert about a dropped delta ends
        self.upload_s = 0.0
        """The time that the link needs per fragment."""

    def begin(self, number: int) -> None:
        self._elapsed_s[number] = 0.0

    def sample(self, unfinished: Collection[int], step_s: float, sync_every: int) -> None:
        """Add a step during which the hub was reachable, and after which these uploads are still under way."""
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
        if longest_s > max(SLOW_S, SLOW_INTERVALS * sync_every * step_s):
            self._alert(
                f"an upload to {self._address} takes more than {SLOW_INTERVALS} sync intervals ({longest_s:.0f} s), so "
                f"its updates are stale; {REMEDY}"
            )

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
