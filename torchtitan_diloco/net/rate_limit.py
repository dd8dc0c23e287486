"""Limit the rate of an island's transfers."""

import threading
import time
from collections.abc import Callable


class TokenBucket:
    """Lets ``rate`` bytes per second through on average, and ``burst_s`` seconds' worth at once. Thread-safe.

    The limit spares a shared link and the CPU. A ``rate`` of 0 means no limit. Tests pass ``clock`` and ``sleep``.
    """

    def __init__(
        self,
        rate: float,
        burst_s: float = 0.1,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._rate = rate
        self._burst = rate * burst_s
        self._clock = clock
        self._sleep = sleep
        self._lock = threading.Lock()
        self._level = self._burst
        self._at = clock()

    @property
    def is_limited(self) -> bool:
        return self._rate > 0

    def take(self, size: int) -> None:
        """Block until ``size`` bytes may be sent. Any excess over the burst size delays the next call."""
        if wait_s := self.reserve(size):
            self._sleep(wait_s)

    def reserve(self, size: int) -> float:
        """Like ``take``, but return the seconds that the caller must wait."""
        if not self.is_limited:
            return 0.0
        with self._lock:
            now = self._clock()
            self._level = min(self._burst, self._level + (now - self._at) * self._rate)
            self._at = now
            wait_s = max(0.0, -self._level / self._rate)
            self._level -= size
        return wait_s
