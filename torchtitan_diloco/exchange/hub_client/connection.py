"""A gateway's requests to the hub, and the status that its threads share."""

from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.hub_client.http import Link
from torchtitan_diloco.exchange.hub_client.retry import RetryPolicy
from torchtitan_diloco.exchange.timeouts import Deadline
from torchtitan_diloco.exchange.transport import (
    Waiting,
)
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_protocol import Ranges
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.util.runtime import threading, time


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
        self.following = self.rolled_back = False
        self.stopped = threading.Event()
        self.closed = threading.Event()

    def open(self, link: Link) -> None:
        self.link = link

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
        self.set_progress(time.monotonic())
        if self.stopped.is_set():
            raise Resumable("stopped while transferring the run's state")

    def follow(self) -> None:
        self.following = True

    def set_progress(self, when: float) -> None:
        self.last_progress = when

    def deadline(self) -> Deadline:
        return Deadline(self.patience_s, lambda: self.last_progress)

    def mark_alive(self) -> None:
        """Record loop activity. Heartbeats carry its age, and the hub drops the island at ``hub.hang_timeout_s``."""
        self.last_alive = time.monotonic()

    def show(self, waiting: Waiting | None) -> None:
        self.waiting = waiting

    def pause(self, seconds: float) -> None:
        """Sleep between attempts. Raises Resumable after a stop request."""
        self.mark_alive()
        if self.stopped.wait(seconds):
            raise Resumable("stopped while waiting for the hub")

    def raise_if_closed(self) -> None:
        if self.closed.is_set():
            raise Resumable("this island has left")
