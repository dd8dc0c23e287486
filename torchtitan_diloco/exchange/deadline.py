"""The time limit of a transfer, which counts from its latest progress."""

from collections.abc import Callable

from torchtitan_diloco.util.runtime import time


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
