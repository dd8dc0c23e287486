"""A gateway's requests to the hub: their shared status, their retries, and their time limits during a shutdown."""

import logging
from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.errors import (
    HubRefusal,
    HubUnavailable,
    OtherDefaults,
    Resumable,
    UserError,
    WrongToken,
)
from torchtitan_diloco.exchange.deadline import Deadline
from torchtitan_diloco.exchange.hub_client.http import Link
from torchtitan_diloco.exchange.transport import Outcome, Waiting
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import token_remedy
from torchtitan_diloco.net.hub_protocol import Problem, Ranges
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.util.runtime import report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

REVOKED_ADVICE = (
    ", so its token has been revoked or replaced. If this site is retired, cancel its jobs. Otherwise, have the hub's "
    "operator restore the token, or put a new one in the file"
)

LEAVE_TIMEOUT_S = 3.0  # for the hub to answer the leave notification


class RetryPolicy:
    """Decides whether to retry a rejected request.

    A joining island exits immediately, because its settings may need correcting; its Slurm job decides whether to try
    again. For an island that was accepted earlier the hub must have changed, so it waits for an operator to restore it.

    Rank 0's threads share it without a lock. The timeout runs from the first rejection to any thread's next success.

    Args:
        patience_s: How long a member retries (lighthouse.patience_s).
        token_file: The configured transport.token_file.
    """

    def __init__(
        self, island: int, token_file: str, patience_s: float, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._island = island
        self._token_file = token_file
        self._patience_s = patience_s
        self._now = now
        self._since: float | None = None
        self._last_rejection = ""

    def over(self) -> None:
        """Record a successful request."""
        self._since = None

    def hear(self, error: RequestError, member: bool) -> str:
        """Record a rejection and return the status to display while retrying.

        Raises UserError if retrying cannot help, and HubUnavailable when a member times out.
        """
        if error.kind in ("stranger", "gone", "busy"):
            return str(error)
        if error.defaults is not None:
            raise OtherDefaults(error.defaults) from error
        mismatch = Problem.of(error).mismatch(here=f"island {self._island}", there="the hub")
        if mismatch and not member:
            raise mismatch from error
        sentence = str(mismatch or self._explain(error))
        # An evicted or replaced incarnation is never accepted again, so even a member does not wait.
        if error.kind == "unseated":
            raise UserError(sentence) from error
        if not member and error.kind == "forbidden" and not self._token_file:
            raise WrongToken(sentence) from error
        if not member:
            raise HubRefusal(sentence) from error
        advice = (
            REVOKED_ADVICE if error.kind == "forbidden" else "; restart the hub with its previous settings"
        )
        self._last_rejection = f"{sentence}. The hub accepted this island earlier{'' if mismatch else advice}"
        if self._since is None:
            self._since = self._now()
            logger.warning(
                "%s. Waiting %g s (lighthouse.patience_s) for the hub to accept it again",
                self._last_rejection,
                self._patience_s,
            )
        return self.beside("")

    def beside(self, why: str) -> str:
        """Return the status to display while the hub is unreachable or throttling after wrong tokens.

        Raises HubUnavailable as ``hear`` does: an outage does not reset the rejection timeout.
        """
        if self._since is None:
            return why
        if self._now() - self._since > self._patience_s:
            raise HubUnavailable(
                f"waited {self._patience_s:g} s (lighthouse.patience_s) for the hub: {self._last_rejection}"
            )
        return f"{why}; before that, {self._last_rejection}" if why else self._last_rejection

    def _explain(self, error: RequestError) -> str:
        if error.kind == "untrusted":
            return str(error)
        if error.kind == "forbidden":
            return (
                f"transport.token_file ({self._token_file or 'not set'}): the hub does not let island {self._island} "
                f"in: {error}; {token_remedy(self._token_file, self._island)}"
            )
        sentence = f"the hub refuses island {self._island}: {error}"
        if error.kind != "other_run":
            return sentence
        return (
            f"{sentence}; give the islands and their hub the same job.name. A hub that `run` has started accepts "
            "only the islands of that `run`"
        )


class Connection:
    """Sends requests over a link. They raise Unreachable, or RequestError with the hub's reason.

    Rank 0's threads share it without a lock, so ``waiting`` is that of whichever wrote last. ``following``,
    ``rolled_back`` and the two events are only ever set, never cleared.

    Attributes:
        waiting: The current wait, for display.
        last_alive: ``time.monotonic()`` of the training loop's latest call.
        last_progress: ``time.monotonic()`` of the latest transferred chunk of a state.
        transfer_s: Seconds in which chunks of any payload or state were being transferred.
        following: States are transferred in the background, while the training loop runs.
        rolled_back: The hub has reported a rollback, after which only a new connection can join.
        stopped: The island is asked to stop, which ends its retries and state transfers.
        closed: The island has left, which ends its threads.
    """

    def __init__(self, island: int, token_file: str, patience_s: float) -> None:
        self.patience_s = patience_s
        self.retry_policy = RetryPolicy(island, token_file, patience_s)
        self.link: Link | None = None
        self.waiting: Waiting | None = None
        self.last_alive = time.monotonic()
        self.last_progress = float("-inf")
        self.transfer_s = 0.0
        self._counted_until = float("-inf")
        self.following = False
        self.rolled_back = False
        self.stopped = threading.Event()
        self.closed = threading.Event()

    @property
    def url(self) -> str:
        return self.link.url if self.link else "?"

    def ask(
        self, method: str, path: str, body: Any = None, wait_s: float = 0.0, **query: int
    ) -> dict[str, Any]:
        assert self.link is not None
        try:
            answer = self.link.ask(method, path, body, wait_s=wait_s, **query)
        except RequestError as error:
            self.rolled_back |= error.kind == "rolled_back"
            raise
        self.retry_policy.over()
        return answer

    def put(
        self, path: str, data: torch.Tensor, ranges: Ranges, moved: Callable[[int], None] | None = None, **query: int
    ) -> None:  # fmt: skip
        """Upload byte ranges. Without ``moved``, they count as progress of a state transfer."""
        assert self.link is not None
        self.link.put(path, data, ranges, self._timed(moved or self._state_moved), **query)

    def get(self, path: str, into: Upload, moved: Callable[[int], None] | None = None) -> None:
        """Download the missing ranges, which count as in ``put``."""
        assert self.link is not None
        self.link.get(path, into, self._timed(moved or self._state_moved))

    def _timed(self, moved: Callable[[int], None]) -> Callable[[int], None]:
        """Wrap the callback of a transfer that begins now, so that each chunk adds to ``transfer_s``."""
        began = time.monotonic()

        def count(size: int) -> None:
            self.count_transfer(began)
            moved(size)

        return count

    def count_transfer(self, since: float) -> None:
        """Add the time from ``since`` until now to ``transfer_s``. Concurrent transfers count once."""
        now = time.monotonic()
        since = max(since, self._counted_until)
        self._counted_until = now
        self.transfer_s += now - since

    def _state_moved(self, size: int) -> None:
        if not self.following:  # the training loop is waiting for this transfer
            self.mark_alive()
        self.last_progress = time.monotonic()
        if self.stopped.is_set():
            raise Resumable("stopped while transferring the run's state")

    def deadline(self) -> Deadline:
        return Deadline(self.patience_s, lambda: self.last_progress)

    def mark_alive(self) -> None:
        """Record loop activity. Heartbeats carry its age, and the hub drops the island at ``hub.hang_timeout_s``."""
        self.last_alive = time.monotonic()

    def pause(self, seconds: float) -> None:
        """Sleep between attempts. Raises Resumable after a stop request."""
        self.mark_alive()
        if self.stopped.wait(seconds):
            raise Resumable("stopped while waiting for the hub")

    def raise_if_closed(self) -> None:
        if self.closed.is_set():
            raise Resumable("this island has left")


class WithdrawalTimeout:
    """Gives the hub ``seconds`` in total to resolve withdrawn slots; torchrun kills 30 s after its SIGTERM.

    The hub may still count a slot abandoned here, as if the island had been killed after sending. The checkpoint predates
    the slot, and a rejoining island replaces its contribution with the hub's committed state, so nothing counts twice.

    Rank 0's training thread uses it, so that the island can checkpoint and exit although the hub does not respond.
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


def notify_leave(send: Callable[[], object], to: str) -> None:
    """Send the leave notification, waiting at most ``LEAVE_TIMEOUT_S``. The hub detects the departure even without it."""

    def run() -> None:
        try:
            send()
        # RuntimeError comes from a client that was closed meanwhile.
        except (Unreachable, RequestError, UserError, RuntimeError) as error:
            logger.debug("no goodbye: %s", error)

    thread = start_thread("hub-goodbye", run, on_failure=report_only)
    thread.join(LEAVE_TIMEOUT_S)
    if thread.is_alive():
        logger.warning("leave notification timed out: waited %g s for %s", LEAVE_TIMEOUT_S, to)
