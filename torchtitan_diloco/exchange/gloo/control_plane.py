"""Control plane between gateways: small JSON messages, route probes and versioned state over short HTTP requests.

It shares no sockets with the data plane, so a header never queues behind parameters. The server has its own thread and
reads only copies, so readers never block training.

The probes find cut routes between gateways. The Lighthouse cannot see those, because both sides still send it heartbeats.
"""

import asyncio
import json
import logging
import math
import queue
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import httpx
import msgspec
import torch
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from torchtitan_diloco.errors import drop_tracebacks
from torchtitan_diloco.exchange.gloo.lighthouse_link import CONNECT_S
from torchtitan_diloco.exchange.gloo.peers import GONE, Peer
from torchtitan_diloco.exchange.gloo.primary import presence
from torchtitan_diloco.exchange.peer.messages import Message, from_json, to_json
from torchtitan_diloco.net.chunks import Chunks, Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.body import chunk_of
from torchtitan_diloco.net.http.client import CHECKSUM, FILLED, ROOM, DirectTransport, direct_client
from torchtitan_diloco.net.http.hedging import LINES
from torchtitan_diloco.net.http.server import http_server
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.tokens import RunKey, is_same_proof
from torchtitan_diloco.outer.history.sources import exemptions
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.network import bind, url_of
from torchtitan_diloco.util.runtime import end_training_unless, report_only, start_thread, threading, time

logger = logging.getLogger(__name__)

MAX_SNAPSHOTS = 2  # maximum snapshots kept: the latest, and the previous one while a peer reads it
MESSAGE_LIMIT = 1 << 20  # bytes; a header names every stream the island has read, some 20 bytes each
PEER_TIMEOUT_S = 10.0  # one request to a peer
BUSY_S = 5.0  # timeout for a query to the exchange thread
PROBE_S = 2.0  # between two probes of a peer
WATCH_S = 0.5  # the same while a slot waits for that peer
IDLE_S = 60.0
"""How long an unused connection to a peer is kept: a new one costs a slot a round trip, but firewalls forget old ones."""
STREAMS = 4  # connections for a state download
TICKET = "x-diloco-ticket"
"""The header with the ``RunKey.ticket`` of the island that is asked."""


class ControlServer:
    """Serves this island's messages, settings and outer state to its peers.

    The routes run in the server's thread on rank 0, and any thread may ``publish``. A snapshot never changes, and stays
    pinned while a peer reads it, up to ``MAX_SNAPSHOTS``. So a download may outlast many slots.

    Args:
        ticket: What every request must present.
        first_with: Returns the first slot that a member may join, or None if the exchange does not know it yet. May block.

    Attributes:
        defaults: The values of the island's ``RunDefaults``.
        on_probe: Answers a peer's description with this island's. May block.
    """

    def __init__(
        self,
        host: str,
        port: int,
        ticket: str,
        settings: dict[str, Any],
        deliver: Callable[[Member, Message], None],
        first_with: Callable[[Member], Future[int | None]],
    ) -> None:
        self._ticket = ticket
        self._settings = settings
        self._deliver = deliver
        self._first_with = first_with
        self.defaults: dict[str, Any] = {}
        self.on_probe: Callable[[Peer], Peer] = lambda peer: peer
        self._lock = threading.Lock()
        self._shelf: dict[str, OuterState] = {}
        # Time of the latest request or send for each pinned snapshot.
        self._read: dict[str, float] = {}
        self.step = 0  # run progress
        # The ``time.monotonic()`` of the latest chunk of state that a peer requested.
        self.last_served = float("-inf")
        sock = bind(host, port)
        self.port: int = sock.getsockname()[1]
        self.url = url_of(host, self.port)
        app = Starlette(
            routes=[
                Route("/message", self._message, methods=["POST"]),
                Route("/probe", self._probe, methods=["POST"]),
                Route("/settings", self._get_settings),
                Route("/defaults", self._get_defaults),
                Route("/first", self._first),
                Route("/step", self._step),
                Route("/state", self._state),
                Route("/state/{key}/done", self._done, methods=["POST"]),
                Route("/state/{key}/{name}", self._tensor),
            ]
        )
        self._server = http_server(app, keep_alive_s=int(1.5 * IDLE_S))
        on_failure = end_training_unless(lambda: self._server.should_exit)
        self._thread = start_thread("control", self._server.run, [sock], on_failure=on_failure)
        self._sock = sock

    def publish(self, state: OuterState) -> None:
        with self._lock:
            self._shelf.pop(str(state.slot), None)  # the latest snapshot must come last
            self._shelf[str(state.slot)] = state.copy()
            *earlier, last = self._shelf
            # Dropping a snapshot restarts its reader's heal. Of several heals, the oldest continues.
            now = time.monotonic()
            read = [key for key in earlier if now - self._read.get(key, float("-inf")) <= PEER_TIMEOUT_S]
            kept = read[: MAX_SNAPSHOTS - 1]
            self._shelf = {key: self._shelf[key] for key in (*kept, last)}
            self._read = {key: at for key, at in self._read.items() if key in self._shelf}

    def close(self) -> None:
        self._server.should_exit = True
        self._thread.join(timeout=5)
        self._sock.close()
        with self._lock:
            self._shelf = {}  # the server is part of a reference cycle

    def _refused(self, request: Request) -> Response | None:
        if not is_same_proof(request.headers.get(TICKET), self._ticket):
            return JSONResponse({"error": "this island admits only the islands of its run"}, status_code=403)
        return None

    def _too_long(self, request: Request) -> Response | None:
        if int(request.headers.get("content-length", MESSAGE_LIMIT + 1)) > MESSAGE_LIMIT:
            return JSONResponse({"error": f"a message is at most {MESSAGE_LIMIT} bytes"}, status_code=413)
        return None

    async def _probe(self, request: Request) -> Response:
        if refused := self._refused(request) or self._too_long(request):
            return refused
        try:
            peer = msgspec.json.decode(await request.body(), type=Peer)
        except (msgspec.DecodeError, ClientDisconnect) as error:
            return JSONResponse({"error": str(error)}, status_code=400)
        reply = await asyncio.to_thread(self.on_probe, peer)
        return Response(msgspec.json.encode(reply), media_type="application/json")

    async def _message(self, request: Request) -> Response:
        if refused := self._refused(request) or self._too_long(request):
            return refused
        try:
            body = json.loads(await request.body())
            sender = Member(int(body["island"]), str(body["incarnation"]))
            message = from_json(body["message"])
        except (ValueError, KeyError, TypeError) as error:
            return JSONResponse({"error": str(error)}, status_code=400)
        self._deliver(sender, message)
        return JSONResponse({})

    async def _get_settings(self, request: Request) -> Response:
        with self._lock:
            states = list(self._shelf.values())
        changed = sorted(exemptions(states[-1].amendments)) if states else []
        return self._refused(request) or JSONResponse({"settings": self._settings, "amended": changed})

    async def _get_defaults(self, request: Request) -> Response:
        return self._refused(request) or JSONResponse(self.defaults)

    async def _first(self, request: Request) -> Response:
        """Return the first slot that the requester can join: null until it is admitted, 503 while the exchange is busy."""
        if refused := self._refused(request):
            return refused
        try:
            member = Member(int(request.query_params["island"]), request.query_params["incarnation"])
        except (KeyError, ValueError) as error:
            return JSONResponse({"error": f"no member: {error}"}, status_code=400)
        try:
            slot = await asyncio.wait_for(asyncio.wrap_future(self._first_with(member)), BUSY_S)
        except TimeoutError:
            return JSONResponse({"error": "it is merging"}, status_code=503)
        return JSONResponse({"slot": slot})

    async def _step(self, request: Request) -> Response:
        return self._refused(request) or JSONResponse({"step": self.step})

    async def _state(self, request: Request) -> Response:
        if refused := self._refused(request):
            return refused
        with self._lock:
            if not self._shelf:
                return JSONResponse({"error": "no state yet"}, status_code=404)
            key, state = list(self._shelf.items())[-1]
            self._read[key] = time.monotonic()
            step = self.step
        return JSONResponse(
            {"key": key, "step": step, "state": state.describe(), "tensors": sorted(state.tensors())}
        )

    async def _done(self, request: Request) -> Response:
        """Release a snapshot that a peer has finished reading, since it pins the memory of old versions."""
        if refused := self._refused(request):
            return refused
        with self._lock:
            self._read.pop(request.path_params["key"], None)
        return JSONResponse({})

    async def _tensor(self, request: Request) -> Response:
        if refused := self._refused(request):
            return refused
        key = request.path_params["key"]
        name = request.path_params["name"]
        with self._lock:
            state = self._shelf.get(key)
            self._read[key] = time.monotonic()
        tensor = state.tensors().get(name) if state else None
        if tensor is None:
            return JSONResponse({"error": f"{name} of slot {key} is no longer held"}, status_code=410)
        self.last_served = time.monotonic()
        try:
            return await asyncio.to_thread(chunk_of, request, tensor.view(torch.uint8))
        except RequestError as error:
            return JSONResponse({"error": str(error)}, status_code=400)


class Outbox:
    """Sends control messages without blocking, roughly in order, over a few connections per peer.

    Several connections avoid head-of-line blocking when payloads saturate the link and packets are lost. Undeliverable
    messages are dropped; the protocol retransmits until it gets a reply.

    Only the exchange thread sends. Each connection has a thread of its own.
    """

    def __init__(self, me: Member, ticket_for: Callable[[Member], str], timeout_s: float) -> None:
        self._me = me
        self._ticket_for = ticket_for
        self._timeout_s = timeout_s
        self._queues: dict[Member, queue.Queue[tuple[str, Message] | None]] = {}
        self._is_closed = False

    def send(self, to: Member, url: str, message: Message) -> None:
        if to not in self._queues:
            self._queues[to] = queue.Queue()
            on_failure = end_training_unless(lambda: self._is_closed)
            for _ in range(LINES):
                start_thread(f"to-island-{to.island}", self._run, to, on_failure=on_failure)
        self._queues[to].put((url, message))

    def _run(self, to: Member) -> None:
        waiting = self._queues[to]
        limits = httpx.Limits(keepalive_expiry=IDLE_S)
        with peer_client(self._ticket_for(to), self._timeout_s, limits=limits) as client:
            while (item := waiting.get()) is not None:
                url, message = item
                body = {
                    "island": self._me.island,
                    "incarnation": self._me.incarnation,
                    "message": to_json(message),
                }
                try:
                    client.post(f"{url}/message", json=body).raise_for_status()
                except httpx.HTTPError as error:
                    logger.debug("message to island %d lost: %s", to.island, error)
                finally:
                    waiting.task_done()
            waiting.task_done()

    def flush(self, timeout_s: float) -> bool:
        """Wait until everything was sent or dropped; False if that took longer than ``timeout_s``."""
        deadline = time.monotonic() + timeout_s
        # The list is a copy, because ``send`` may add a peer meanwhile.
        while any(q.unfinished_tasks for q in list(self._queues.values())):
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True

    def close(self) -> None:
        self._is_closed = True
        for waiting in list(self._queues.values()):
            for _ in range(LINES):
                waiting.put(None)


def peer_client(ticket: str, timeout_s: float, **options: Any) -> httpx.Client:
    """Create a plain HTTP client for one peer. ``options`` are those of ``direct_client``."""
    return direct_client(timeout=timeout_s, headers={TICKET: ticket}, **options)


class PeerClient:
    """Reads settings and outer state of a peer. Raises httpx.HTTPError when it cannot, ValueError when it is malformed.

    One thread uses it, as a context manager. ``state`` pins a snapshot at the peer, and a clean exit releases it.
    """

    def __init__(self, url: str, ticket: str, timeout_s: float) -> None:
        """Create a client that fails after ``timeout_s`` without receiving a byte."""
        self._arguments = url, ticket, timeout_s
        self._client = peer_client(ticket, timeout_s, base_url=url)
        self._chunks = Chunks(STREAMS, "heal", in_turn=True)  # the peer serves all from its rank 0
        self._payloads = DirectTransport(None, STREAMS)
        self._key = ""

    def __reduce__(self) -> tuple[Callable[..., "PeerClient"], tuple[str, str, float]]:
        """Unpickle as another gateway's own client, which downloads its chunks."""
        return _gateway_client, self._arguments

    def __enter__(self) -> "PeerClient":
        return self

    def __exit__(self, kind: object, *exc: object) -> None:
        if self._key and kind is None:  # otherwise the download may resume
            with suppress(httpx.HTTPError):  # the peer also drops a snapshot that nobody reads
                self._client.post(f"/state/{self._key}/done")
        self._chunks.close()
        self._client.close()
        self._payloads.close()

    def _get(self, path: str, **query: int | str) -> httpx.Response:
        response = self._client.get(path, params=query)
        response.raise_for_status()
        return response

    def settings(self) -> tuple[dict[str, Any], list[str]]:
        """Return the peer's settings, and the keys that the run has amended, which override an island's own values."""
        found = self._get("/settings").json()
        return dict(found["settings"]), list(found["amended"])

    def defaults(self) -> dict[str, Any]:
        """Return the values of the peer's ``RunDefaults``."""
        return dict(self._get("/defaults").json())

    def probe(self, me: Peer) -> Peer:
        """Exchange descriptions with the peer."""
        response = self._client.post("/probe", content=msgspec.json.encode(me))
        try:
            return msgspec.json.decode(response.raise_for_status().content, type=Peer)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error

    def state(self) -> dict[str, Any]:
        found = dict(self._get("/state").json())
        self._key = str(found["key"])
        return found

    def first_with(self, member: Member) -> int | None:
        """The first slot of the peer that ``member`` may take part in; None when it does not know yet."""
        try:
            reply = self._get("/first", island=member.island, incarnation=member.incarnation)
        except httpx.HTTPStatusError as error:
            if error.response.status_code == 503:
                return None
            raise
        slot = reply.json()["slot"]
        return None if slot is None else int(slot)

    def step(self) -> int:
        """Return the peer's run progress."""
        return int(self._get("/step").json()["step"])

    def fetch(
        self, key: str, name: str, into: Upload, moved: Callable[[int], None] = lambda size: None
    ) -> None:
        """Download the missing ranges of a published tensor. Raises Unreachable; received ranges are kept.

        Args:
            moved: See ``Chunks.fetch``.
        """
        path = f"/state/{key}/{name}"
        self._chunks.fetch(path, into, partial(self._get_chunk, path), moved)

    def _get_chunk(self, path: str, start: int, room: memoryview) -> str | None:
        url, ticket, timeout_s = self._arguments
        # Bypass the client, whose URL merging and cookie handling would cost training CPU time for every chunk.
        request = httpx.Request(
            "GET",
            f"{url}{path}?offset={start}&size={len(room)}",
            headers={TICKET: ticket},
            extensions={ROOM: room, "timeout": {"connect": timeout_s, "read": timeout_s}},
        )
        try:
            response = self._payloads.handle_request(request)
        except httpx.TransportError as error:
            raise Unreachable(f"{url}: {error}") from drop_tracebacks(error)
        if FILLED not in response.extensions:
            raise Unreachable(f"{url}: {path} returned status {response.status_code} or a truncated body")
        return str(response.headers.get(CHECKSUM))


@lru_cache(maxsize=1)
def _gateway_client(url: str, ticket: str, timeout_s: float) -> PeerClient:
    return PeerClient(url, ticket, timeout_s)


@dataclass(slots=True)
class _Link:
    """The route to one peer.

    Attributes:
        peer: Its latest description in a probe of either side, or else the one in the view that first had it.
        heard_at: The ``time.monotonic()`` of that probe.
        wake: Ends the pause between two probes.
        silent_s: The time for which probes have failed.
    """

    peer: Peer
    wake: threading.Event
    heard_at: float = -math.inf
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
        self._watched: Collection[int] = ()
        self._watched_since = 0.0
        self._stop = threading.Event()

    def follow(self, others: Sequence[Peer]) -> None:
        """Probe the peers of a new view, and no others."""
        # An incarnation that joins again with the run's defaults has a new port.
        urls = {p.url for p in others}
        before = {member: link for member, link in self._links.items() if link.peer.url in urls}
        present = [p for p in others if p.phase not in GONE]
        self._links = {p.member: before.get(p.member) or _Link(p, threading.Event()) for p in present}
        for member in sorted(self._links.keys() - before.keys()):
            start_thread(
                "probe", self._probe, self._links[member], on_failure=end_training_unless(self._stop.is_set)
            )

    def answer(self, peer: Peer) -> Peer:
        """Answer a peer's probe."""
        self._probed_by.add(peer.member)
        self._receive(peer)
        return self._describe()

    def watch(self, islands: Collection[int]) -> None:
        """Probe these islands often enough to tell within seconds whether they have stalled."""
        added = set(islands) - set(self._watched)
        if added:
            self._watched_since = time.monotonic()
        self._watched = islands
        for member, link in self._links.items():
            if member.island in added:
                link.wake.set()

    @property
    def watched_s(self) -> float:
        """The seconds for which all watched islands have been watched, or 0 if there are none."""
        return time.monotonic() - self._watched_since if self._watched else 0.0

    def stalled_s(self, island: int, *, needs_steps: bool) -> float:
        """Return the seconds since an island was last heard of, or with ``needs_steps``, was last known to train."""
        link = next((link for member, link in self._links.items() if member.island == island), None)
        if link is None:
            return math.inf
        activity = link.peer.note and link.peer.note.activity
        idle_s = activity.idle_s if activity and needs_steps else 0.0
        return time.monotonic() - link.heard_at + idle_s

    def peers(self) -> list[Peer]:
        """Return the peers as they have last described themselves. Unlike a view, that needs no quorum."""
        return [link.peer for link in self._links.values()]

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
                suppress(httpx.HTTPError, ValueError),  # an unreachable peer must not prevent the departure
                PeerClient(peer.url, self._key.ticket(peer.run_id, peer.member), CONNECT_S) as client,
            ):
                self._exchange(client)

        threads = [
            start_thread("departure", send, link.peer, on_failure=report_only)
            for link in self._links.values()
        ]
        for thread in threads:
            thread.join()

    def close(self) -> None:
        self._stop.set()
        for link in self._links.values():
            link.wake.set()

    def _exchange(self, client: PeerClient) -> None:
        self._receive(client.probe(self._describe()))

    def _receive(self, peer: Peer) -> None:
        link = self._links.get(peer.member)
        if link is not None and link.peer.url == peer.url:
            link.peer = peer
            link.heard_at = time.monotonic()
        self._on_message(peer)

    def _probe(self, link: _Link) -> None:
        peer = link.peer
        with PeerClient(peer.url, self._key.ticket(peer.run_id, peer.member), PEER_TIMEOUT_S) as client:
            while self._links.get(peer.member) is link and not self._stop.is_set():
                began = time.monotonic()
                pause_s = WATCH_S if peer.island in self._watched else PROBE_S
                try:
                    self._exchange(client)
                except (httpx.HTTPError, ValueError):
                    # The limit leaves out a stall of this process.
                    link.silent_s += min(time.monotonic() - began, PEER_TIMEOUT_S) + pause_s
                else:
                    link.has_answered = True
                    link.silent_s = 0.0
                link.wake.wait(pause_s)
                link.wake.clear()

    def forget_silence(self) -> None:
        """Start the timeouts again after this island was offline, which says nothing about its peers."""
        for link in self._links.values():
            link.silent_s = 0.0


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
