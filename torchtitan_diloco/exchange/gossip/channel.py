"""Messages to and from a fixed set of peers. A failure drops the peer from the channel instead of raising."""

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import numpy as np
import torch

from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.util.runtime import threading, time

T = TypeVar("T")

MESSAGE_VALUES = 1 << 19  # 2 MiB of float32
POLL_S = 0.25
RETRY_DELAYS_S = (0.0, 0.0, 0.2)  # before each attempt of a request


def tensor_of(data: bytes | memoryview, dtype: type = np.float32) -> torch.Tensor:
    """Copy a message into a flat tensor."""
    return torch.from_numpy(np.frombuffer(data, dtype).copy())


class Channel:
    """The messages of one turn, on the gateway. Thread-safe.

    A dropped peer stays dropped. A peer that restarts counts as lost, because the channel is bound to its incarnation.

    Attributes:
        missed: The dropped peers, each with the first reason. The reasons are only for the log.
    """

    def __init__(self, mailbox: Mailbox, turn: int, peers: Mapping[int, Status]) -> None:
        self.mailbox = mailbox
        self.turn = turn
        self.island = mailbox.status.island
        self.missed: dict[int, str] = {}
        self.bytes_sent = 0
        self.bytes_received = 0
        self._members = {island: status.member for island, status in peers.items()}
        self._lock = threading.RLock()

    def drop(self, peer: int, reason: str) -> None:
        with self._lock:
            self.missed.setdefault(peer, reason)

    def send(self, peer: int, topic: str, data: bytes) -> None:
        """Block until the message is delivered or the peer is lost."""
        if self._lost(peer):
            return
        # A request to a frozen peer hangs for much longer than its heartbeat timeout.
        thread = self.mailbox.start_thread("gossip-send", self._put, peer, topic, data)
        while thread.is_alive() and not self._lost(peer):
            thread.join(POLL_S)
        with self._lock:
            self.bytes_sent += len(data)

    def receive(self, peer: int, topic: str, size: int | None = None) -> bytes | None:
        """Wait for a message, of ``size`` bytes if given. Return None if the peer is dropped."""
        deadline = time.monotonic() + self.mailbox.timeout_s
        while peer not in self.missed:
            lost = self._lost(peer)  # before polling: a peer may deliver its message and then move on
            wait_s = 0.0 if lost else POLL_S
            data = self._retry(self.mailbox.poll, peer, topic, wait_s)
            if data is not None and size in (None, len(data)):
                with self._lock:
                    self.bytes_received += len(data)
                return data
            if data is not None or lost:
                self.drop(peer, lost or "it sent a message of the wrong size")
            elif self._on_its_way(peer):  # the timeout is for the link, not for a peer that is still training
                deadline = time.monotonic() + self.mailbox.timeout_s
            elif time.monotonic() > deadline:
                self.drop(peer, "no message within transport.exchange_timeout_s")
        return None

    def in_parallel(self, work: Callable[[T], None], items: Iterable[T]) -> None:
        """Process the items in order, ``streams`` at a time. This bounds the undelivered messages."""
        with ThreadPoolExecutor(self.mailbox.streams, thread_name_prefix="gossip") as pool:
            list(pool.map(work, items))

    def _put(self, peer: int, topic: str, data: bytes) -> None:
        self._retry(self.mailbox.put, peer, topic, data)

    def _retry(self, request: Callable[..., T], peer: int, topic: str, argument: object) -> T | None:
        for delay_s in RETRY_DELAYS_S:
            if delay_s:
                time.sleep(delay_s)
            try:
                return request(self._members[peer], self.turn, topic, argument)
            except (Unreachable, RequestError) as error:
                reason = str(error)
            if self._status(peer) is None:
                return None
        self.drop(peer, reason)
        return None

    def _status(self, peer: int) -> Status | None:
        status = self.mailbox.peers().get(peer)
        return status if status and status.member == self._members[peer] else None

    def _lost(self, peer: int) -> str:
        """Return why the peer will send and read nothing more, or ""."""
        if self.mailbox.stopped.is_set():
            return "this island is stopping"
        if reason := self.missed.get(peer):
            return reason
        return "" if self._status(peer) else "it has left or sends no heartbeats"

    def _on_its_way(self, peer: int) -> bool:
        """Whether the peer is not expected to send yet."""
        return False
