"""How long the hub waits for whom."""

import time
from collections.abc import Callable
from dataclasses import dataclass

HOUR_S = 3600.0
WINDOWS = (
    2.0  # of an island that is waited for: one for the window that it is in, one for what may slow it down
)


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Seconds: lease_s, hang_s as in ``Seats``. wait_s: from a slot's first header until it goes on without the others'.

    windows: but not before this many windows of the slowest of them, by the pace that it has shown; 0 = whatever that is.
    resume_together: all islands are starting now, so a stored run waits for them as a new run does.
    """

    lease_s: float = 5.0
    hang_s: float = 600.0
    wait_s: float = HOUR_S
    windows: float = 0.0
    resume_together: bool = False

    def patience_s(self, window_s: float) -> float:
        """For how long a slot waits for islands of which the slowest takes so long from one slot to the next."""
        return max(self.wait_s, self.windows * window_s)


AWAY_S = 1.0  # without a look at the clock; a hub that runs looks several times a second


class ActiveClock:
    """Seconds for which this process has run: a frozen machine and a disk that hangs take none.

    What islands have said meanwhile is still to be read, so no lease and no patience may run out over it.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now, self._last, self._away = now, now(), 0.0

    def __call__(self) -> float:
        now = self._now()
        if now - self._last > AWAY_S:
            self._away += now - self._last
        self._last = now
        return now - self._away
