"""Bound the wait for an unresponsive hub during shutdown, so that the island can checkpoint and exit.

The hub may still count a slot abandoned here, as if the island had been killed after sending. The checkpoint predates the
slot, and a rejoining island replaces its contribution with the hub's committed state, so nothing counts twice.
"""

import logging
from collections.abc import Callable

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Outcome, Waiting
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.util.runtime import report_only, start_thread, time

logger = logging.getLogger(__name__)

GOODBYE_S = 3.0


class WithdrawalTimeout:
    """Gives the hub ``seconds`` in total to resolve withdrawn slots; torchrun kills 30 s after its SIGTERM.

    Used from rank 0's training thread.
    """

    def __init__(self, seconds: float, now: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._now = now
        self._until: float | None = None

    def begin(self) -> None:
        """Start the timeout. Repeated calls do not extend it."""
        if self._until is None:
            self._until = self._now() + self._seconds

    def give_up(self, slot: int, waiting: Waiting | None) -> Outcome | None:
        """Return the outcome for an unresolved slot once the timeout has expired."""
        if self._until is None or self._now() < self._until:
            return None
        whom = f"{waiting.target} ({waiting.why})" if waiting is not None else "the hub"
        logger.warning(
            "slot %d is given up: waited %g s for %s to confirm this island's withdrawal; if the hub has merged the "
            "island's delta, the island loads the hub's state when it rejoins",
            slot, self._seconds, whom,
        )  # fmt: skip
        return Outcome(slot, "withdrawn", reason=f"asked to stop, and no response from {whom}")


def notify_leave(say: Callable[[], object], to: str) -> None:
    """Send the leave notification, waiting at most ``GOODBYE_S``. The hub detects the departure even without it."""

    def run() -> None:
        try:
            say()
        # RuntimeError comes from a client that was closed meanwhile.
        except (Unreachable, RequestError, UserError, RuntimeError) as error:
            logger.debug("no goodbye: %s", error)

    thread = start_thread("hub-goodbye", run, on_failure=report_only)
    thread.join(GOODBYE_S)
    if thread.is_alive():
        logger.warning("leave notification timed out: waited %g s for %s", GOODBYE_S, to)
