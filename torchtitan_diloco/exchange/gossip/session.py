"""Exchanges between gossip islands: the sessions of a turn, their averages, and the copy of a state to a joining island.

There is no commit protocol: each island uses whatever arrives.
"""

import json
import math
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
import torch
import xxhash

from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.inbox import UNORDERED, Status
from torchtitan_diloco.outer.codec.codec import Codec
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.util.runtime import threading, time

MESSAGE_VALUES = 1 << 19  # 2 MiB of float32
POLL_S = 0.25
WATCH_S = 0.05  # between two checks for a request of the state
RETRY_DELAYS_S = (0.0, 0.0, 0.2)  # before each attempt of a request

# The last byte of a message of an average.
PLAIN = b"p"
ENCODED = b"e"

Stripe = tuple[str, int, int]
"""A block's name and a range of its elements."""
Snapshot = tuple[dict[str, Any], dict[str, torch.Tensor]]
"""JSON metadata, and flat float32 tensors that are never modified."""


def tensor_of(data: bytes | memoryview, dtype: type = np.float32) -> torch.Tensor:
    """Copy a message into a flat tensor."""
    return torch.from_numpy(np.frombuffer(data, dtype).copy())


class Channel:
    """One turn's messages to and from a fixed set of peers, on the gateway. Thread-safe.

    A failure drops the peer from the channel instead of raising, and a dropped peer stays dropped. A peer that restarts
    counts as lost, because the channel is bound to its incarnation.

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

    def in_parallel[T](self, work: Callable[[T], None], items: Iterable[T]) -> None:
        """Process the items in order, ``streams`` at a time. This bounds the undelivered messages."""
        with ThreadPoolExecutor(self.mailbox.streams, thread_name_prefix="gossip") as pool:
            list(pool.map(work, items))

    def _put(self, peer: int, topic: str, data: bytes) -> None:
        self._retry(self.mailbox.put, peer, topic, data)

    def _retry[T](self, request: Callable[..., T], peer: int, topic: str, argument: object) -> T | None:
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


class Session(Channel):
    """Context manager that reports its progress in the island's status, so that no peer waits for it in vain.

    A gateway has one open session at a time, in a background thread. The group is fixed when the session is created.

    Args:
        wait_s: How long to wait for a live partner to start the turn.
        choose: Selects this island's group from the live islands.
    """

    def __init__(
        self, mailbox: Mailbox, turn: int, wait_s: float, choose: Callable[[list[int]], list[int]] = sorted
    ) -> None:
        peers = {island: status for island, status in mailbox.peers().items() if status.takes_part(turn)}
        super().__init__(mailbox, turn, peers)
        self.group = choose([self.island, *peers])
        at = self.group.index(self.island)
        self.partners = self.group[at + 1 :] + self.group[:at]  # rotated, to spread the load over the links
        self.seconds = 0.0
        self._began = time.monotonic()
        self._wait_s = wait_s

    def __enter__(self) -> Self:
        self.mailbox.update(turn=self.turn, active=True, dropped=[])
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.monotonic() - self._began
        with self._lock:
            self.mailbox.update(turn=self.turn + 1, active=False, dropped=[])

    def greet(self, subject: object = None, **fields: Any) -> dict[int, dict[str, Any]]:
        """Exchange JSON headers, and drop the partners whose group or ``subject`` differs. Return all headers."""
        header = {"group": self.group, "subject": subject, **fields}
        data = json.dumps(header).encode()
        # Islands outside the group get it too: with another view of the membership, they may be waiting for this one.
        self.in_parallel(lambda peer: self.send(peer, "header", data), self._members)
        headers = {self.island: header}
        for peer in self.partners:
            if (received := self.receive(peer, "header")) is not None:
                theirs = json.loads(received)
                headers[peer] = theirs
                if (theirs["group"], theirs["subject"]) != (self.group, subject):
                    self.drop(peer, "it expects other islands or blocks in this mix")
        return headers

    def all_gather(self, topic: str, data: bytes) -> dict[int, bytes]:
        """Exchange equally long messages with the remaining partners. Return them and ``data`` in island order."""
        self.in_parallel(lambda peer: self.send(peer, topic, data), self.partners)
        found = {i: data if i == self.island else self.receive(i, topic, len(data)) for i in self.group}
        return {island: message for island, message in found.items() if message is not None}

    def drop(self, peer: int, reason: str) -> None:
        with self._lock:
            # A send that hangs may fail after the session, and must not change the status of a later turn.
            is_open = self.mailbox.status.turn == self.turn
            if peer in self.group and is_open:
                super().drop(peer, reason)
                self.mailbox.update(dropped=sorted(self.missed))

    def _lost(self, peer: int) -> str:
        if status := self._status(peer):
            gave_up = status.turn == self.turn and self.island in status.dropped
            if gave_up or status.turn > self.turn or not status.takes_part(self.turn):
                return "it has continued without this island"
            if time.monotonic() - self._began > self._wait_s and self._on_its_way(peer):
                return "it is late by more than semi_sync.gossip.wait_s"
        return super()._lost(peer)

    def _on_its_way(self, peer: int) -> bool:
        status = self._status(peer)
        return status is not None and (status.turn, status.active) < (self.turn, True)


@dataclass(slots=True)
class Average:
    """A weighted average over a session's group, computed on the gateway, in place and in stripes of a few messages.

    A pair swaps its values. A larger group runs a reduce-scatter and an all-gather, so each of M islands sends
    2 (M - 1) / M payloads. Wherever a message is missing, the island keeps its own values. Otherwise all islands get the
    same bits.

    Attributes:
        values: Finite, flat float32 tensors by block. Overwritten with the result.
        weights: By island; they need not be normalized.
        compress: Whether this island encodes its messages with ``codec``.
        origin: If not empty, encoded messages hold the difference from this point.
    """

    session: Session
    values: Mapping[str, torch.Tensor]
    weights: Mapping[int, float]
    codec: Codec
    compress: bool
    origin: Mapping[str, torch.Tensor]

    def run(self) -> None:
        count = len(self.session.group)
        length = MESSAGE_VALUES * (count if count > 2 else 1)
        stripes = [
            (name, start, min(start + length, len(flat)))
            for name, flat in sorted(self.values.items())
            for start in range(0, len(flat), length)
        ]
        self.session.in_parallel(self._mix, stripes)

    def _mix(self, stripe: Stripe) -> None:
        """Average one stripe. Several threads do so at once, and need no lock because stripes do not overlap."""
        session = self.session
        if len(session.missed) == len(session.partners):
            return
        if len(session.partners) > 1:
            self._all_reduce(stripe)
            return
        (partner,) = session.partners
        message = self._encode("part", stripe)
        session.send(partner, _topic("part", stripe), message)
        theirs = self._receive(partner, "part", stripe)
        # Both islands average the values as the codec has rounded them, so that they get the same bits.
        mine = self._decode(message, stripe)
        if theirs is not None and mine is not None:
            self._store(stripe, self._mean({session.island: mine, partner: theirs}))

    def _all_reduce(self, stripe: Stripe) -> None:
        session = self.session
        name, start, stop = stripe
        count = len(session.group)
        cuts = [start + (stop - start) * i // count for i in range(count + 1)]
        owned = {island: (name, cuts[i], cuts[i + 1]) for i, island in enumerate(session.group)}
        mine = owned[session.island]

        # Reduce-scatter: each island averages the range that it owns.
        for peer in session.partners:
            session.send(peer, _topic("part", owned[peer]), self._encode("part", owned[peer]))
        parts = {session.island: _view(self.values, mine)}
        for peer in reversed(session.partners):  # the order of arrival
            if (part := self._receive(peer, "part", mine)) is not None:
                parts[peer] = part
        self._store(mine, self._mean(parts))

        # All-gather. The owner also keeps the rounded mean, as its partners will.
        message = self._encode("mean", mine)
        self._store(mine, self._decode(message, mine))
        for peer in session.partners:
            session.send(peer, _topic("mean", mine), message)
        for peer in reversed(session.partners):
            self._store(owned[peer], self._receive(peer, "mean", owned[peer]))

    def _mean(self, parts: dict[int, torch.Tensor]) -> torch.Tensor:
        """Multiply and add separately, in island order, which gives the same bits on every CPU."""
        total = math.fsum(self.weights[island] for island in parts)
        mean = torch.zeros_like(parts[self.session.island])
        for island in sorted(parts):
            share = self.weights[island] / total if total else 1 / len(parts)
            mean += parts[island] * share
        return mean

    def _store(self, stripe: Stripe, values: torch.Tensor | None) -> None:
        if values is not None:
            _view(self.values, stripe).copy_(values)

    def _receive(self, peer: int, kind: str, stripe: Stripe) -> torch.Tensor | None:
        message = self.session.receive(peer, _topic(kind, stripe))
        if message is None:
            return None
        values = self._decode(message, stripe)
        if values is None:
            self.session.drop(peer, "it sent malformed or non-finite values")
        return values

    def _encode(self, kind: str, stripe: Stripe) -> bytes:
        values = _view(self.values, stripe)
        if not self.compress:
            return b"".join((values.numpy().data, PLAIN))
        if self.origin:
            values = values - _view(self.origin, stripe)
        plan = self.codec.prepare(len(values))
        buffer = torch.empty(plan.nbytes, dtype=torch.uint8)
        name = f"{self.session.turn}/{self.session.island}/{_topic(kind, stripe)}"
        plan.encode(values, buffer, seed=xxhash.xxh32_intdigest(name.encode()))
        return b"".join((buffer.numpy().data, ENCODED))

    def _decode(self, message: bytes, stripe: Stripe) -> torch.Tensor | None:
        """Return None unless the message holds finite values of the right length."""
        _, start, stop = stripe
        numel = stop - start
        body = memoryview(message)[:-1]
        form = message[-1:]
        if form == PLAIN and len(body) == 4 * numel:
            values = tensor_of(body)
        elif form == ENCODED and len(body) == self.codec.nbytes(numel):
            values = torch.empty(numel, dtype=torch.float32)
            self.codec.prepare(numel).decode(tensor_of(body, np.uint8), values)
            if self.origin:
                values += _view(self.origin, stripe)
        else:
            return None
        return values if is_finite(values) else None


def _view(blocks: Mapping[str, torch.Tensor], stripe: Stripe) -> torch.Tensor:
    name, start, stop = stripe
    return blocks[name][start:stop]


def _topic(kind: str, stripe: Stripe) -> str:
    return ":".join(map(str, (kind, *stripe)))


def serve_state(mailbox: Mailbox, snapshot: Callable[[], Snapshot]) -> None:
    """Answer requests for this island's state until the mailbox stops. Training continues meanwhile.

    The joiner names its source in its status, and then requests each message, so the state never piles up in an inbox.
    """
    served = set()
    while not mailbox.stopped.wait(WATCH_S):
        for peer in mailbox.peers().values():
            if peer.source == mailbox.status.island and (peer.member, peer.request) not in served:
                served.add((peer.member, peer.request))
                mailbox.start_thread("gossip-state", _send_state, mailbox, peer, snapshot())


def _send_state(mailbox: Mailbox, peer: Status, snapshot: Snapshot) -> None:
    channel = Channel(mailbox, UNORDERED, {peer.island: peer})
    description, tensors = snapshot
    sizes = {name: len(flat) for name, flat in tensors.items()}
    channel.send(peer.island, f"state:{peer.request}", json.dumps([description, sizes]).encode())
    pieces = _state_pieces(tensors, peer.request)

    def send(topic: str) -> None:
        if channel.receive(peer.island, f"get:{topic}") is not None:
            channel.send(peer.island, topic, pieces[topic].numpy().tobytes())

    channel.in_parallel(send, pieces)


def fetch_state(mailbox: Mailbox, source: Status) -> Snapshot:
    """Download the state of ``source``. Raises ConnectionError."""
    peer = source.island
    request = mailbox.status.request + 1  # part of each topic, so that messages of an earlier try are ignored
    channel = Channel(mailbox, UNORDERED, {peer: source})
    mailbox.update(source=peer, request=request)
    header = channel.receive(peer, f"state:{request}")
    description, sizes = json.loads(header) if header else ({}, {})
    tensors = {name: torch.empty(size, dtype=torch.float32) for name, size in sizes.items()}
    pieces = _state_pieces(tensors, request)

    def fetch(topic: str) -> None:
        channel.send(peer, f"get:{topic}", b"")
        data = channel.receive(peer, topic, pieces[topic].nbytes)
        if data is None:
            return
        pieces[topic].copy_(tensor_of(data))
        if not is_finite(pieces[topic]):
            channel.drop(peer, "its state is not finite")

    channel.in_parallel(fetch, pieces)
    mailbox.update(source=-1)
    if channel.missed:
        raise ConnectionError(f"cannot fetch the state of island {peer}: {channel.missed[peer]}")
    return description, tensors


def _state_pieces(tensors: dict[str, torch.Tensor], request: int) -> dict[str, torch.Tensor]:
    return {
        f"state:{request}:{name}:{i}": piece
        for name, flat in tensors.items()
        for i, piece in enumerate(torch.split(flat, MESSAGE_VALUES))
    }
