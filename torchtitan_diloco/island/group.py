"""Process group over an island's ranks, for control values and flat buffers to and from the gateway."""

import logging
import os
import pickle
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

GATEWAY = 0
"""The first, and by default the only, gateway. It runs the protocol with other islands."""

SMALL = 4096  # bytes of a broadcast that takes one message

RANK_HEARTBEAT_S = 0.25  # interval between heartbeats
RANKS_A_SECOND = 1000  # limit on their number; larger islands use a longer interval
MISSED_HEARTBEATS = 3  # missed heartbeats after which a rank counts as stalled
LEFT = "left"


class Channel(NamedTuple):
    """Non-blocking, ordered messages between ranks. Threads that share a gloo group use different tags."""

    group: Any
    rank: int
    tag: int = 0

    def send(self, tensor: torch.Tensor, peer: int) -> dist.Work:
        return self.group.send([tensor], peer, self.tag)

    def receive(self, tensor: torch.Tensor, peer: int) -> dist.Work:
        return self.group.recv([tensor], peer, self.tag)

    def send_bytes(self, message: bytes, peer: int) -> list[dist.Work]:
        """Start to send a message of any length, and return the transfers to wait for."""
        body = torch.frombuffer(bytearray(message), dtype=torch.uint8)
        return [self.send(torch.tensor([len(body)]), peer), self.send(body, peer)]

    def receive_bytes(self, peer: int) -> memoryview:
        """Wait for a message from ``send_bytes``."""
        length = torch.empty(1, dtype=torch.int64)
        self.receive(length, peer).wait()
        body = torch.empty(int(length), dtype=torch.uint8)
        self.receive(body, peer).wait()
        return body.numpy().data


class IslandGroup:
    """A dedicated gloo group over all ranks of the island.

    The training groups are unsuitable: their timeout shrinks after the first step, NCCL cannot carry CPU tensors, and the
    exchange must never queue between two model collectives. A single rank needs neither a group nor torch.distributed.

    The GPUs idle during these collectives, so each takes about log2(size) rounds of messages. Gloo's own all-reduce and
    all-gather go round a ring, one rank after another.
    """

    def __init__(self, timeout_s: float = 600.0) -> None:
        distributed = dist.is_available() and dist.is_initialized()
        self.rank = dist.get_rank() if distributed else 0
        self.size = dist.get_world_size() if distributed else 1
        self._heartbeat = _start_heartbeat(self.rank, self.size)
        self._group: Any = None  # torch's stubs give new_group a union that its own collectives refuse
        if self.size > 1:
            self._group = dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s))

    @property
    def is_gateway(self) -> bool:
        return self.rank == GATEWAY

    def awake(self) -> bool:
        """Return whether no rank has stalled. Gateway only; not a collective."""
        return self._heartbeat is None or self._heartbeat.awake()

    def part(self) -> None:
        """Leave the group, so that this rank may exit before the gateway."""
        if self._heartbeat is not None and not self.is_gateway:
            self._heartbeat.leave()

    def any(self, flag: bool) -> bool:
        """Whether the flag is set on some rank. All ranks must call it."""
        for source, target in self._rounds():
            received = torch.empty(1, dtype=torch.bool)
            receiving = self.channel.receive(received, source)
            sending = self.channel.send(torch.tensor([bool(flag)]), target)
            receiving.wait()
            sending.wait()
            flag = flag or bool(received)
        return bool(flag)

    def _rounds(self) -> Iterator[tuple[int, int]]:
        """Yield the ranks to receive from and to send to in each round of a dissemination.

        After round k, a rank has the values of 2**k ranks: its own, and those of the ranks that follow it.
        """
        for exponent in range((self.size - 1).bit_length()):
            distance = 2**exponent
            yield (self.rank + distance) % self.size, (self.rank - distance) % self.size

    @property
    def channel(self) -> Channel:
        """The training thread's channel."""
        return Channel(self._group, self.rank)

    def broadcast(self, value: Any = None) -> Any:
        """Broadcast a small, picklable value from the gateway. All ranks must call it.

        Pickle is safe here: the ranks of a job trust each other, and the data never leaves the island.
        """
        if self.size == 1:
            return value
        # Most values fit one fixed-size message. torch's object broadcast takes two, and runs several times per slot.
        message = bytearray(SMALL)
        if self.is_gateway and len(pickled := pickle.dumps(value)) <= SMALL:
            message[: len(pickled)] = pickled
        dist.broadcast(torch.frombuffer(message, dtype=torch.uint8), src=GATEWAY, group=self._group)
        if message[0]:
            return value if self.is_gateway else pickle.loads(message)  # noqa: S301
        box = [value]
        dist.broadcast_object_list(box, src=GATEWAY, group=self._group)
        return box[0]

    def all_gather(self, value: Any) -> list[Any]:
        """Every rank's value, on every rank, in rank order."""
        if self.size == 1:
            return [value]
        known = [pickle.dumps(value)]  # of this rank and those that follow it
        for source, target in self._rounds():
            missing = self.size - len(known)
            sending = self.channel.send_bytes(pickle.dumps(known[:missing]), target)
            known += pickle.loads(self.channel.receive_bytes(source))  # noqa: S301
            for transfer in sending:
                transfer.wait()
        return [pickle.loads(known[rank - self.rank]) for rank in range(self.size)]  # noqa: S301


class RankHeartbeat:
    """Lets the gateway detect a stalled rank, from a counter that each rank increments in the rendezvous store.

    A stopped process or dead node blocks the other ranks in their next collective, which takes minutes to time out. The
    heartbeat therefore has its own threads and connections, and starts before the first collective.
    """

    def __init__(self, rank: int, size: int, store: dist.Store) -> None:
        self._rank = rank
        self._store = store
        self._keys = [f"diloco/heartbeat/{other}" for other in range(size)]
        self._interval_s = max(RANK_HEARTBEAT_S, size / RANKS_A_SECOND)
        self._oldest_seen_at = time.monotonic()  # last heartbeat of the rank that has been silent longest
        self._over = threading.Event()
        store.set(self._keys[rank], "0")

    def start(self) -> None:
        loop = self._read if self._rank == 0 else self._write
        self._thread = start_thread("rank-heartbeat", loop, on_failure=self._give_up)

    def awake(self) -> bool:
        """Return whether no rank has stalled. Gateway only."""
        return time.monotonic() - self._oldest_seen_at < MISSED_HEARTBEATS * self._interval_s

    def leave(self) -> None:
        """Mark this rank as exiting, so that it does not count as stalled."""
        self._over.set()
        self._thread.join(2.0)
        self._publish(LEFT)

    def _give_up(self, error: BaseException) -> None:
        """Stop judging this rank, or all ranks on the gateway. Otherwise peers would evict a healthy island."""
        self._oldest_seen_at = float("inf")
        self._publish(LEFT)
        report_only(error)

    def _publish(self, counter: str) -> None:
        with suppress(RuntimeError):  # the store is gone, and torchrun is about to stop the island
            self._store.set(self._keys[self._rank], counter)

    def _write(self) -> None:
        count = 0
        while not self._over.wait(self._interval_s):
            count += 1
            self._publish(str(count))

    def _read(self) -> None:
        previous = [b""] * len(self._keys)
        seen_at = [self._oldest_seen_at] * len(self._keys)
        while not self._over.wait(self._interval_s):
            try:
                counters = self._store.multi_get(self._keys)
            except RuntimeError as error:  # liveness is unknown, and torchrun is about to stop the island
                logger.debug("the rendezvous store is not responding: %s", error)
                counters = previous
                seen_at = [time.monotonic()] * len(seen_at)
            now = time.monotonic()
            for rank, counter in enumerate(counters):
                if rank == self._rank or counter != previous[rank] or counter == LEFT.encode():
                    seen_at[rank] = now
            previous = counters
            was_awake = self.awake()
            self._oldest_seen_at = min(seen_at)
            if was_awake and not self.awake():
                logger.warning("rank %d of this island has stalled", seen_at.index(self._oldest_seen_at))


def _start_heartbeat(rank: int, size: int) -> RankHeartbeat | None:
    """Start the heartbeat if the ranks were launched with torchrun's environment."""
    host = os.environ.get("MASTER_ADDR")
    port = os.environ.get("MASTER_PORT")
    if size == 1 or not (host and port):
        return None
    store = dist.TCPStore(host, int(port), is_master=False, timeout=timedelta(seconds=30))
    heartbeat = RankHeartbeat(rank, size, store)
    heartbeat.start()
    return heartbeat
