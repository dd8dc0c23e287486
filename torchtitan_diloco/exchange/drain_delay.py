"""Islands that are asked to stop at about the same time stop together.

Whoever left at once would have the others commit alone what is open between them, though they are about to stop as well and
see that only between two inner steps. When all are back, who had left first would be behind, and what it had trained since
its last slot would be lost.
"""

import time
from collections.abc import Callable

TOGETHER_S = 2.0
"""Between the first island's signal and the last one's, beside the inner step in which it comes."""
MOST_S = 8.0
"""torchrun kills 30 s after its SIGTERM, and a checkpoint is to be written in that time."""


class DrainDelay:
    """Of one island: how long it stays a member once it is to stop."""

    def __init__(self) -> None:
        self._stepped = 0.0
        self._step_s = 0.0

    def stepped(self) -> None:
        """An inner step has been made."""
        now = time.monotonic()
        self._step_s = now - self._stepped if self._stepped else 0.0
        self._stepped = now

    def stay(self, others: Callable[[], bool] = lambda: True) -> None:
        """Blocks until the others have had time to see that they are to stop, or are gone. others: whether there are any."""
        until = time.monotonic() + min(TOGETHER_S + self._step_s, MOST_S)
        while time.monotonic() < until and others():
            time.sleep(0.05)
