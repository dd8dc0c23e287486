"""Data plane: exchange the payloads of an attempt over gloo process groups."""

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from contextlib import ExitStack
from datetime import timedelta
from itertools import zip_longest
from typing import Any, NamedTuple

import torch

from torchtitan_diloco.errors import drop_tracebacks
from torchtitan_diloco.exchange.gloo.process_group import make_group_class
from torchtitan_diloco.exchange.peer.messages import Transfer
from torchtitan_diloco.exchange.traffic import Traffic
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.tcp_store import serve_store
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.network import in_shared_family, split_address
from torchtitan_diloco.util.runtime import in_background, report_only, start_thread, threading, time

CHUNK = 1 << 20  # bytes per message: small enough to rate-limit, large enough for negligible overhead
SMALL = 16 << 10  # bytes; a part is not cut into smaller messages so that every stream gets ``MESSAGES``
MESSAGES = 32  # whose requests, of 48 bytes each, fill a packet of 1,500 bytes
AHEAD = 4  # messages handed to gloo for each connection, so that it never runs dry
CUT_S = 1.0  # delay before closing an abandoned attempt's connections; live members have left by then
LOOK_S = 1.0  # polling interval for lost connections during an attempt
AT_ONCE = timedelta(milliseconds=1)  # the shortest wait: 0 means the time-out of the group


class _Held(NamedTuple):
    """A lane's groups, with the attempt that used them last."""

    slot: int
    epoch: str
    groups: list[Any]


class _Receive(NamedTuple):
    """A posted receive. ``connection`` is the sender's rank and the stream."""

    connection: tuple[int, int]
    work: Any
    nbytes: int


def _arrived(receives: Iterable[_Receive]) -> int:
    """Count the bytes of completed receives in broken groups. Streams complete in order."""
    total = 0
    over = set()
    for connection, work, size in receives:
        if connection in over:
            continue
        try:
            work.wait(AT_ONCE)
            total += size
        except RuntimeError:
            over.add(connection)
    return total


def _end(groups: list[Any]) -> None:
    for group in groups:
        group.links.cut()


def _end_soon(groups: list[Any]) -> None:
    time.sleep(CUT_S)
    _end(groups)


def _start(name: str, call: Callable[..., None], *arguments: Any) -> Future[None]:
    """Call gloo in the background. The error of a broken connection may never be read, and must not hold the buffers."""

    def release(done: Future[None]) -> None:
        if isinstance(error := done.exception(), RuntimeError):
            drop_tracebacks(error)

    future = in_background(call, *arguments, name=name)
    future.add_done_callback(release)
    return future


def _watched(move: Callable[[], None], groups: list[Any]) -> None:
    """Call ``move``, which waits for messages of the groups, and raise RuntimeError soon after one of their connections ends.

    Gloo (torch 2.14.1) never wakes the waiter of a message that it was about to send. That thread runs until its
    time-out.
    """
    moved = _start("messages", move)
    lost = False
    while not wait([moved], LOOK_S).done:
        if lost:
            raise RuntimeError("the connection to another island has ended")
        lost = any(group.links.lost() for group in groups)  # the thread may still report details
    moved.result()


class GlooDataPlane:
    """Exchanges parts between the members of an attempt: whole payloads, slices or merged slices.

    Uses point-to-point messages, because gloo's all-gather sends the same volume with two extra copies.

    Open slots have different lanes, so they can transfer concurrently. A lane is ``streams`` groups that carry messages
    round-robin. The groups are reused while the epoch lasts, all its members participate and no slot on the lane has
    ``failed``; a slot that excludes members gets its own groups. The stages of an attempt share groups. All members apply
    the same rules. The lowest member serves the store. Prefixes are never reused, because of a race in gloo's rendezvous
    and stale keys from broken groups.

    It lives on rank 0. Each ``exchange`` runs in a thread of its own, while the exchange thread ends other attempts and
    slots. A lock keeps a table of groups from changing during a loop over it. No transfer holds the lock while it waits.
    """

    def __init__(
        self,
        host: str,
        timeout_s: float,
        max_rate: float,
        traffic: Traffic,
        streams: int = 1,
        stood_still: Callable[[], bool] = lambda: False,
        store_of: Callable[[Member], str] = lambda member: "",
        *,
        key: RunKey,
    ) -> None:
        """``stood_still`` reports whether this process just stalled for so long that its peers continued without it.

        ``store_of`` returns a member's ``address``, or "" if it has gone.
        """
        self._host = host
        self._key = key
        self._store_of = store_of
        self._timeout = timedelta(seconds=timeout_s)
        self._bucket = TokenBucket(max_rate)
        self._traffic = traffic
        self._streams = streams
        self._stalled = stood_still
        self._lock = threading.Lock()
        # The next four are by lane.
        self._kept: dict[int, _Held] = {}  # for the lane's next slot
        self._between: dict[int, _Held] = {}  # for an attempt's second stage
        self._through: dict[int, _Held] = {}  # until the slot is finalized, because peers may still use them
        self._latest: dict[int, tuple[int, str]] = {}  # the attempt that owns the lane
        self._abandoned: set[tuple[int, str]] = set()
        self._under_way: dict[tuple[int, str], list[Any]] = {}  # groups in use by a thread
        self._store, self.address = serve_store(host, 0, self._timeout)

    def exchange(self, me: Member, bulk: Transfer, store: str) -> dict[int, torch.Tensor]:
        """Send this island's parts and return the received parts by island. Blocks; raises RuntimeError on failure.

        Args:
            store: Address of the lowest member's store.
        """
        if bulk.members == (me,):
            return {me.island: bulk.sends[0]}
        self._under_way[bulk.attempt] = []
        try:
            groups = self._begin(me, bulk, store)
            self._under_way[bulk.attempt] = groups
            parts = self._send(groups, me, bulk)
        except RuntimeError as error:
            drop_tracebacks(error)
            # Unblock peers that are sending to this island on an intact stream.
            _end(self._under_way[bulk.attempt])
            raise
        finally:
            with self._lock:
                del self._under_way[bulk.attempt]
                self._abandoned.discard(bulk.attempt)
        held = _Held(*bulk.attempt, groups)
        with self._lock:
            self._through[bulk.lane] = held
            if self._latest[bulk.lane] == bulk.attempt:  # otherwise a later attempt owns the lane
                if bulk.stage == "slices":
                    self._between[bulk.lane] = held
                elif bulk.whole:
                    self._kept[bulk.lane] = held
        return {m.island: part for m, part in zip(bulk.members, parts, strict=True)}

    def _begin(self, me: Member, bulk: Transfer, store: str) -> list[Any]:
        """The groups for a stage of an attempt."""
        lane = bulk.lane
        slot, epoch = bulk.attempt
        with self._lock:
            if bulk.stage == "merged":
                held = self._between.pop(lane, None)
                if held is None or (held.slot, held.epoch) != bulk.attempt:
                    raise RuntimeError("given up between two stages")
                return held.groups
            self._between.pop(lane, None)
            kept = self._kept.pop(lane, None) if bulk.whole else None
            self._latest[lane] = bulk.attempt
        if kept is not None and kept.epoch == epoch:
            return kept.groups
        return self._configured(f"{store}/{epoch}/slot-{slot}", me, bulk)

    def _configured(self, prefix: str, me: Member, bulk: Transfer) -> list[Any]:
        """Create groups concurrently; in sequence, each would add ten round trips."""
        group_class = make_group_class(self._host_for(bulk.members), self._key)
        groups = [group_class(timeout=self._timeout) for _ in range(self._streams)]
        self._under_way[bulk.attempt] = groups

        def connect(stream: int) -> None:
            groups[stream].configure(
                f"{prefix}/{stream}", f"island_{me.island}", bulk.members.index(me), len(bulk.members)
            )

        # Not a pool: the end of the program would wait for its threads, and a frozen peer for the whole time-out.
        streams = [_start(f"stream-{stream}", connect, stream) for stream in range(self._streams)]
        wait(streams)
        for stream in streams:
            stream.result()
        return groups

    def _host_for(self, members: Iterable[Member]) -> str:
        """Return this island's address in the family that all members choose. Raises RuntimeError."""
        stores = filter(None, map(self._store_of, members))
        try:
            return in_shared_family(self._host, [split_address(store).hostname or "" for store in stores])
        except OSError as error:
            raise RuntimeError(
                f"another island advertises an IPv6 address, which this machine cannot reach ({error}); set its "
                "island.advertise to an IPv4 address"
            ) from None

    def _cut(self, part: torch.Tensor) -> list[torch.Tensor]:
        """Split a part into messages. Both ends know its size and split it identically."""
        even_size = -(-part.numel() // (MESSAGES * self._streams))  # rounded up
        size = min(CHUNK, max(SMALL, even_size))
        return [part[start : start + size] for start in range(0, part.numel(), size)]

    def _send(self, groups: list[Any], me: Member, bulk: Transfer) -> list[torch.Tensor]:
        """Send each member its part and receive one from it. Parts are in member order and may differ in length."""
        mine = bulk.members.index(me)
        others = [rank for rank in range(len(bulk.members)) if rank != mine]
        sends = list(bulk.sends)
        parts = [
            sends[mine] if rank == mine else buffer_pool.empty(size, torch.uint8)
            for rank, size in enumerate(bulk.sizes)
        ]
        slot = bulk.attempt[0]
        # Post all receives before sending: gloo sends only on request, and requests share the connection with data. A
        # later request would wait behind the queued outgoing data.
        with ExitStack() as stack:
            for group in groups:
                stack.enter_context(group.links.in_full_packets())
            coming: deque[_Receive] = deque()
            for rank in others:
                for number, piece in enumerate(self._cut(parts[rank])):
                    stream = number % len(groups)
                    work = groups[stream].recv([piece], rank, 0)
                    coming.append(_Receive((rank, stream), work, piece.nbytes))

        def move() -> None:
            under_way: deque[Any] = deque()
            for number, pieces in enumerate(zip_longest(*(self._cut(sends[rank]) for rank in others))):
                going = [(rank, p) for rank, p in zip(others, pieces, strict=True) if p is not None]
                size = sum(piece.nbytes for _, piece in going)
                self._bucket.take(size)  # may block for seconds, so check the state afterwards
                if bulk.attempt in self._abandoned or self._stalled():
                    raise RuntimeError("given up")
                self._traffic.add(slot, sent=size)
                group = groups[number % len(groups)]
                under_way += [group.send([piece], rank, 0) for rank, piece in going]
                while len(under_way) > AHEAD * len(groups) * len(others):
                    under_way.popleft().wait()
            while under_way:
                under_way.popleft().wait()
            while coming:
                coming[0].work.wait()  # it stays queued, so that ``_arrived`` sees it after a failure
                self._traffic.add(slot, received=coming.popleft().nbytes)

        try:
            _watched(move, groups)
        except RuntimeError:
            self._traffic.add(slot, received=_arrived(list(coming)))
            raise
        return parts

    def abandon(self, attempt: tuple[int, str]) -> None:
        """Stop sending for an attempt to free the link for its successor, and close its connections shortly after.

        Otherwise a stalled or partitioned member would hold this island's thread and buffers for the whole timeout, and
        resume sending when it returns.
        """
        with self._lock:
            self._abandoned.add(attempt)
            groups = self._under_way.get(attempt)
        if groups is not None:
            start_thread("cut", _end_soon, groups, on_failure=report_only)

    def interrupt(self) -> None:
        """Abort all transfers immediately."""
        with self._lock:
            under_way = self._under_way.copy()
            self._abandoned.update(under_way)
        for groups in under_way.values():
            _end(groups)

    def settled(self, slot: int) -> None:
        """Mark the slot as finalized. A thread still in one of its attempts has yet to notice the abort."""
        with self._lock:
            self._abandoned -= {a for a in self._abandoned if a[0] == slot and a not in self._under_way}
            self._through = {lane: held for lane, held in self._through.items() if held.slot != slot}

    def failed(self, slot: int) -> None:
        """Mark the slot as failed and retire its groups, which may be broken on some members."""
        with self._lock:
            self._kept = {lane: kept for lane, kept in self._kept.items() if kept.slot != slot}
            self._between = {lane: held for lane, held in self._between.items() if held.slot != slot}

    def close(self) -> None:
        self._kept = {}
        self._between = {}
        self._through = {}
