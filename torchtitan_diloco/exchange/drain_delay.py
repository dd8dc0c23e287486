"""Delay leaving, so that islands that are signalled at about the same time drain together.

Islands notice a stop request only between inner steps. If one left immediately, the others would commit the open slots
without it. On resume it would be behind and lose the training since its last slot.
"""

from collections.abc import Callable

from torchtitan_diloco.util.runtime import time

TOGETHER_S = 2.0
"""Allowed skew between the islands' stop signals, in addition to the current inner step."""
MOST_S = 8.0
"""torchrun kills 30 s after its SIGTERM, and a checkpoint is to be written in that time."""


class DrainDelay:
    """Determines how long an island remains a member after a stop request. Rank 0's transport owns it."""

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
        until = time.monotonic() + min(TOGETHER_S + self._step_s, MOST_S)
        while time.monotonic() < until and others():
            time.sleep(0.05)
