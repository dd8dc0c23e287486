"""Time limits that all transports share: how long to wait for a transfer, and how long to stay after a stop request."""

from collections.abc import Callable

from torchtitan_diloco.util.runtime import time

SIGNAL_SKEW_S = 2.0
"""Allowed skew between the islands' stop signals, in addition to the current inner step."""
MAX_DRAIN_DELAY_S = 8.0
"""The longest drain delay. torchrun kills 30 s after its SIGTERM, and a checkpoint is to be written in that time."""


class Deadline:
    """Expires after ``timeout_s`` without progress, however long the whole operation takes.

    Args:
        timeout_s: Seconds without progress.
        last_progress: Returns the ``time.monotonic()`` of the latest progress, such as a transferred chunk.
    """

    def __init__(self, timeout_s: float, last_progress: Callable[[], float]) -> None:
        self._timeout_s = timeout_s
        self._last_progress = last_progress
        self.restart()

    def restart(self) -> None:
        self._started = time.monotonic()

    @property
    def expired(self) -> bool:
        return time.monotonic() > max(self._started, self._last_progress()) + self._timeout_s


class DrainDelay:
    """Determines how long an island remains a member after a stop request. Rank 0's transport owns it.

    The delay lets islands that are signalled at about the same time drain together. They notice a stop request only
    between inner steps. If one left immediately, the others would commit the open slots without it. On resume it would
    be behind and lose the training since its last slot.
    """

    def __init__(self) -> None:
        self._stepped = 0.0
        self._step_s = 0.0

    def stepped(self) -> None:
        """Record a completed inner step."""
        now = time.monotonic()
        self._step_s = now - self._stepped if self._stepped else 0.0
        self._stepped = now

    def stay(self, others: Callable[[], bool] = lambda: True) -> None:
        """Block until peers have had time to notice their stop requests, or ``others`` reports that none remain."""
        until = time.monotonic() + min(SIGNAL_SKEW_S + self._step_s, MAX_DRAIN_DELAY_S)
        while time.monotonic() < until and others():
            time.sleep(0.05)
