"""Probe the routes between gateways, and decide which islands train on when one of them is cut.

The Lighthouse cannot see such a cut, because both sides still send it heartbeats.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

import httpx

from torchtitan_diloco.exchange.gloo.control_plane import PEER_TIMEOUT_S, PeerClient
from torchtitan_diloco.exchange.gloo.membership import CONNECT_S, GONE, Peer
from torchtitan_diloco.exchange.gloo.primary import presence
from torchtitan_diloco.net.run_key import RunKey
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import end_training_unless, report_only, start_thread, threading, time

PROBE_S = 2.0  # between two probes of a peer


def must_yield(peers: Sequence[Peer], members: Collection[int]) -> dict[int, int]:
    """Return the ready islands that must leave so that the others can sync, each with an island that it would block.

    All islands get the same result from a view. The islands with the newest model stay, then those that reach the most
    peers, then the lowest ids.
    """
    ready = {p.island: p for p in peers if p.phase == "ready"}
    notes = {island: p.note for island, p in ready.items() if p.note}
    silences = {(i, j): share for i, note in notes.items() for j, share in note.silent.items() if j in ready}
    has_timed_out = max(silences.values(), default=0.0) >= 1
    if not has_timed_out:
        return {}
    # Routes that fail together reach their timeouts at slightly different times.
    cuts = {frozenset(pair) for pair, share in silences.items() if share >= 0.5}

    def rank(island: int) -> tuple[int, ...]:
        lost_routes = sum(island in cut for cut in cuts)
        standing = presence(ready[island]).standing
        return island not in members, -standing, lost_routes, island

    staying: list[int] = []
    leaving = {}
    for island in sorted(ready, key=rank):
        if blocked := [other for other in staying if {island, other} in cuts]:
            leaving[island] = blocked[0]
        else:
            staying.append(island)
    return leaving


def overdue_island(peers: Sequence[Peer]) -> int | None:
    """Return the island that must leave because slots have been blocked for ``island.unmerged_timeout_s``, if any.

    It is the one that the most peers wait for. A failed transfer counts against all of its islands. The one that started
    last then leaves, because the others have synced before it came.
    """
    ready = [p for p in peers if p.phase == "ready"]
    blamed = Counter(island for p in ready if p.note for island in p.note.overdue)
    last = max(ready, key=lambda p: (blamed[p.island], p.started, p.island), default=None)
    # A note that names an absent island is from before that island left.
    is_current = blamed.keys() <= {p.island for p in ready}
    return last.island if last and blamed and is_current else None


@dataclass(slots=True)
class _Link:
    """The route to one peer. ``silent_s`` is the time for which probes have failed."""

    peer: Peer
    has_answered: bool = False
    silent_s: float = 0.0


class PeerLinks:
    """Probes every peer from a thread of its own. In a probe, two gateways exchange their ``Peer`` descriptions.

    It lives on rank 0. The quorum thread calls ``follow``, and the control server calls ``answer``. A probe's thread
    ends when its peer leaves the view.

    Args:
        timeout_s: The silence after which a route counts as cut.
        describe: Returns this island's description.
        on_message: Called with each description of a peer.
    """

    def __init__(
        self, timeout_s: float, key: RunKey, describe: Callable[[], Peer], on_message: Callable[[Peer], None]
    ) -> None:
        self._timeout_s = max(timeout_s, PEER_TIMEOUT_S)
        self._key = key
        self._describe = describe
        self._on_message = on_message
        self._links: dict[Member, _Link] = {}  # replaced as a whole, because other threads read it
        self._probed_by: set[Member] = set()
        self._stop = threading.Event()

    def follow(self, others: Sequence[Peer]) -> None:
        """Probe the peers of a new view, and no others."""
        # An incarnation that joins again with the run's defaults has a new port.
        urls = {p.url for p in others}
        before = {member: link for member, link in self._links.items() if link.peer.url in urls}
        self._links = {p.member: before.get(p.member) or _Link(p) for p in others if p.phase not in GONE}
        for member in sorted(self._links.keys() - before.keys()):
            start_thread(
                "probe", self._probe, self._links[member], on_failure=end_training_unless(self._stop.is_set)
            )

    def answer(self, peer: Peer) -> Peer:
        """Answer a peer's probe."""
        self._probed_by.add(peer.member)
        self._on_message(peer)
        return self._describe()

    def silent(self) -> dict[int, float]:
        """Return the islands that do not answer, each with its silence as a share of the timeout."""
        return {m.island: link.silent_s / self._timeout_s for m, link in self._links.items() if link.silent_s}

    def connects(self, peer: Peer) -> bool:
        """Whether this island and ``peer`` can each open a connection to the other."""
        link = self._links.get(peer.member)
        is_reached = peer.member in self._probed_by
        return link is not None and link.has_answered and not link.silent_s and is_reached

    def announce_departure(self) -> None:
        """Probe all peers once more, so that they learn of this island's last phase. Blocks briefly."""

        def send(peer: Peer) -> None:
            with (
                suppress(httpx.HTTPError, ValueError),
                PeerClient(peer.url, self._key.ticket(peer.run_id, peer.member), CONNECT_S) as client,
            ):
                self._exchange(client)

        threads = [
            start_thread("departure", send, k.peer, on_failure=report_only) for k in self._links.values()
        ]
        for thread in threads:
            thread.join()

    def close(self) -> None:
        self._stop.set()

    def _exchange(self, client: PeerClient) -> None:
        self._on_message(client.probe(self._describe()))

    def _probe(self, link: _Link) -> None:
        peer = link.peer
        with PeerClient(peer.url, self._key.ticket(peer.run_id, peer.member), PEER_TIMEOUT_S) as client:
            while self._links.get(peer.member) is link and not self._stop.is_set():
                began = time.monotonic()
                try:
                    self._exchange(client)
                except (httpx.HTTPError, ValueError):
                    # The limit leaves out a stall of this process.
                    link.silent_s += min(time.monotonic() - began, PEER_TIMEOUT_S) + PROBE_S
                else:
                    link.has_answered = True
                    link.silent_s = 0.0
                self._stop.wait(PROBE_S)

    def forget_silence(self) -> None:
        """Start the timeouts again after this island was offline, which says nothing about its peers."""
        for link in self._links.values():
            link.silent_s = 0.0
