"""Gossip mailboxes over HTTP: a direct one between islands, and one that the hub relays."""

import math
import secrets
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any

import httpx
import xxhash
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import HubRefusal, UserError, WrongToken, drop_tracebacks
from torchtitan_diloco.exchange.gloo.control_plane import TICKET
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import GONE, Peer
from torchtitan_diloco.exchange.gloo.sync_replicas import require_no_other_token
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox, take
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import (
    CHALLENGE,
    CHECKSUM,
    INCARNATION,
    ISLAND,
    KEPT_S,
    PROOF,
    PROOF_ROUTE,
    direct_client,
    token_remedy,
)
from torchtitan_diloco.net.http.server import http_server, problem, rejection
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE, Problem
from torchtitan_diloco.net.inbox import Address, Inbox, Status
from torchtitan_diloco.net.inbox_routes import MESSAGE, STATUS, Handler, InboxRoutes, key_of
from torchtitan_diloco.net.mark_ids import read_progress
from torchtitan_diloco.net.marks import RESET_PROGRESS
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.tokens import RunKey, is_same_proof
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.folder import HubPaths
from torchtitan_diloco.util.network import advertised, bind, url_of
from torchtitan_diloco.util.runtime import threading, time

DEPARTURE_S = 2.0  # to announce a departure
DUPLICATE_TIMEOUTS = 4  # heartbeat timeouts after which another incarnation cannot be a dead predecessor
REACH_S = 10.0  # for the Lighthouse's first response
RELAY_CONNECTIONS = 256  # an upper limit for the relay; they are opened on demand


class HttpMailbox(Mailbox):
    """Posts to remote inboxes. No heartbeats are sent while ``awake`` is false, so no peer waits for a frozen rank.

    Each remote inbox has a heartbeat thread on rank 0, which posts the latest ``status`` and ends after posting the
    departure. These threads raise nothing: ``outage`` passes their findings to the caller's thread.
    """

    def __init__(
        self,
        status: Status,
        lighthouse: LighthouseConfig,
        transport: TransportConfig,
        awake: Callable[[], bool],
    ) -> None:
        super().__init__(status, lighthouse, transport)
        self._awake = awake
        self._token_path = transport.token_file
        self._rate_limit = TokenBucket(transport.max_bytes_per_s)
        self._heartbeats: dict[int, threading.Thread] = {}
        self._duplicate_since: float | None = None
        self._turns: dict[int, int] = {}  # from the last reply
        self._rejection: UserError | None = None
        self._last_error = ""

    @abstractmethod
    def _request(self, island: int, method: str, path: str, **arguments: Any) -> httpx.Response:
        """Send a request to the server of ``island``'s inbox. Raises Unreachable or RequestError."""

    def put(self, peer: Member, turn: int, topic: str, data: bytes) -> None:
        self._rate_limit.take(len(data))
        params = {"key": key_of(peer, turn, topic)}
        headers = {CHECKSUM: xxhash.xxh3_64_hexdigest(data)}
        self._request(
            peer.island, "PUT", MESSAGE, params=params, headers=headers, content=data, timeout=self.timeout_s
        )

    def outage(self) -> str:
        if self._rejection:
            raise self._rejection
        return "" if self._duplicate_since is None else "another incarnation of this island is still listed"

    def close(self, phase: str) -> None:
        super().close(phase)
        deadline = time.monotonic() + DEPARTURE_S
        for thread in list(self._heartbeats.values()):
            thread.join(max(0.0, deadline - time.monotonic()))

    def _publish(self) -> None:
        self._updated.notify_all()

    def _start_heartbeats(self, island: int) -> None:
        if island not in self._heartbeats:
            self._heartbeats[island] = self.start_thread("gossip-heartbeat", self._send_heartbeats, island)

    def _send_heartbeats(self, island: int) -> None:
        while True:
            status = self.status
            if status.gone or self._awake():
                self._post_status(island, status)
            if status.gone:
                return
            with self._updated:
                if self.status is status:  # a change during the request is posted at once
                    self._updated.wait(self.lighthouse.heartbeat_interval_s)

    def _post_status(self, island: int, status: Status) -> None:
        try:
            timeout_s = self.lighthouse.heartbeat_timeout_s
            reply = self._request(island, "POST", STATUS, json=asdict(status), timeout=timeout_s).json()
            self._turns = {int(i): int(turn) for i, turn in dict(reply).get("turns", {}).items()}
            self._on_reply({one["island"]: Status.from_json(one) for one in reply["islands"]})
        except RequestError as error:
            self._rejection = self._user_error(error)
        except (Unreachable, ValueError, KeyError, TypeError) as error:
            self._last_error = str(error)

    def _user_error(self, error: RequestError) -> UserError:
        island = self.status.island
        if mismatch := Problem.of(error).mismatch(here=f"island {island}", there="the hub"):
            return mismatch
        sentence = f"transport.urls: the hub does not relay for this island: {error}"
        if error.kind == "forbidden" and not self._token_path:
            return WrongToken(f"{sentence}; {token_remedy('', island)}")
        return HubRefusal(sentence)

    def _on_reply(self, statuses: dict[int, Status]) -> None:
        """Handle the statuses that a remote inbox lists."""
        me = self.status
        now = time.monotonic()
        if statuses.get(me.island, me).member == me.member:
            self._duplicate_since = None
            self._rejection = None
            return
        since = self._duplicate_since or now  # read once, because another heartbeat thread may clear it
        self._duplicate_since = since
        if now - since > DUPLICATE_TIMEOUTS * self.lighthouse.heartbeat_timeout_s:
            self._rejection = UserError(
                f"island.id: another process is running as island {me.island}; stop it or change the id"
            )


class DirectMailbox(HttpMailbox):
    """Mailbox for islands that reach each other. The Lighthouse only supplies their addresses.

    Messages go to each peer's own inbox, so that a failed connection affects only one pair.

    On rank 0, one thread serves this island's inbox, and the quorum thread of ``Membership`` adds peers. Liveness comes
    from the peers' own heartbeats, so islands keep mixing while the Lighthouse is down, but none can join.
    """

    reset = RESET_PROGRESS

    def __init__(
        self, island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig,
        status: Status, run_id: str, awake: Callable[[], bool],
    ) -> None:  # fmt: skip
        """Raises UserError if the address is unavailable or the Lighthouse does not respond."""
        super().__init__(status, lighthouse, transport, awake)
        self._run_id = run_id
        key = RunKey.of(transport)
        self._inbox = Inbox(lighthouse.heartbeat_timeout_s)
        self._peers: dict[int, Peer] = {}
        # Peers that have answered a challenge since their last failed request.
        self._proven: set[Member] = set()
        # One client per peer, because httpx scans its whole connection pool for every request.
        self._clients: dict[int, httpx.Client] = {}
        self._make_client = partial(
            direct_client,
            headers={ISLAND: str(status.island), INCARNATION: status.incarnation},
            limits=httpx.Limits(keepalive_expiry=KEPT_S),
        )
        host = advertised(island.advertise, lighthouse.address)
        listener = bind(host, island.port)
        url = url_of(host, listener.getsockname()[1])
        app = _app_of(self._inbox, key, run_id, status.member)
        self._server = http_server(app, keep_alive_s=int(1.5 * KEPT_S))
        me = Peer(
            island=status.island,
            incarnation=status.incarnation,
            run_id=run_id,
            started=time.time(),
            phase="joining",  # in this phase, a second process with the same id does not displace the first
            renewals=0,
            url=url,
            store="",
            slot=status.turn,
            tokens_total=0,
        )
        self._members = Membership(
            lighthouse.address,
            me,
            key=key,
            heartbeat_interval_s=lighthouse.heartbeat_interval_s,
            quorum_interval_s=lighthouse.quorum_interval_s,
            on_change=self._discover,
        )
        self._members.start(
            min(REACH_S, lighthouse.patience_s), partial(require_no_other_token, lighthouse, key)
        )
        self._serving = self.start_thread("gossip-inbox", self._server.run, [listener])

    def statuses(self) -> dict[int, Status]:
        return self._inbox.statuses()

    def listed(self) -> set[int]:
        return {peer.island for peer in self._members.peers if peer.phase not in GONE} - {self.status.island}

    def raise_if_other_release(self) -> None:
        if others := self._members.other_releases:
            raise others[0].mismatch(self.status.island)

    def raise_if_other_token(self, *, has_trained: bool) -> None:
        for other in self._members.other_tokens:
            if other.slot or not has_trained:
                raise self._members.key.refusal(f"island {other.island}")

    def record_turn(self, turn: int) -> None:
        self._members.update(slot=turn)
        self._members.progress.is_enabled = True

    def last_turns(self) -> dict[int, int]:
        # An island marks at most every five minutes until it leaves, so its quorum request is more recent.
        present = {peer.island: peer.slot for peer in self._members.peers if peer.slot}
        return read_progress(self._members.link.address, self._run_id, self._members.key) | present

    def poll(self, peer: Member, turn: int, topic: str, wait_s: float) -> bytes | None:
        return take(self._inbox, Address(peer, self.status.member, turn, topic), wait_s)

    def close(self, phase: str) -> None:
        super().close(phase)
        self._members.close()
        self._server.should_exit = True
        self._serving.join(DEPARTURE_S)
        for client in list(self._clients.values()):
            client.close()

    def _publish(self) -> None:
        self._inbox.announce(self.status)
        super()._publish()

    def _discover(self, peers: list[Peer]) -> None:
        for peer in peers:
            if peer.island != self.status.island:
                if peer.island not in self._clients:
                    self._clients[peer.island] = self._make_client()
                self._peers[peer.island] = peer  # after the client, which ``_request`` then expects
                self._start_heartbeats(peer.island)

    def _request(self, island: int, method: str, path: str, **arguments: Any) -> httpx.Response:
        peer = self._peers.get(island)
        if peer is None:
            raise Unreachable(f"the Lighthouse has not listed island {island}")
        try:
            if peer.member not in self._proven:
                self._challenge(peer)
            return self._send(peer, method, path, **arguments)
        except Unreachable:
            self._proven.discard(peer.member)  # it may have ended, and another program may take its port
            raise

    def _challenge(self, peer: Peer) -> None:
        """Have the server at a peer's address prove that it is that peer. Raises Unreachable."""
        challenge = secrets.token_hex(16)
        timeout_s = self.lighthouse.heartbeat_timeout_s
        response = self._send(peer, "GET", PROOF_ROUTE, headers={CHALLENGE: challenge}, timeout=timeout_s)
        if not is_same_proof(response.headers.get(PROOF), self._members.key.answer(challenge, peer.member)):
            raise Unreachable(f"{peer.url} does not hold the run's token")
        self._proven.add(peer.member)

    def _send(self, peer: Peer, method: str, path: str, **arguments: Any) -> httpx.Response:
        url = peer.url
        headers = {**arguments.pop("headers", {}), TICKET: self._members.ticket_for(peer.member)}
        try:
            response = self._clients[peer.island].request(method, url + path, headers=headers, **arguments)
        except (httpx.TransportError, RuntimeError) as error:  # RuntimeError: the client is closed
            drop_tracebacks(error)
            raise Unreachable(f"{url}: {str(error) or type(error).__name__}") from None
        if not response.is_success:
            raise Unreachable(f"{url} returned {response.status_code}: {response.text[:300]}")
        return response


def _app_of(inbox: Inbox, key: RunKey, run_id: str, me: Member) -> Starlette:
    ticket = key.ticket(run_id, me)

    async def prove(request: Request) -> Response:
        return Response(headers={PROOF: key.answer(request.headers.get(CHALLENGE, ""), me)})

    async def answer(handler: Handler, request: Request) -> Response:
        if not is_same_proof(request.headers.get(TICKET), ticket):
            return problem("this island admits only the islands of its run", "forbidden", 403)
        try:
            return await handler(request)
        except RequestError as error:
            return rejection(error, 400)
        except ClientDisconnect:
            return Response(status_code=400)

    routes = [
        Route(path, partial(answer, handler), methods=[method])
        for method, path, handler in InboxRoutes(inbox, lists_all=False).routes()
        if method != "GET"  # the only reader is in this process
    ]
    return Starlette(routes=[*routes, Route(PROOF_ROUTE, partial(answer, prove))])


class _RawLink(HubLink):
    """Sends arbitrary requests with the hub client's TLS, token, proxy and failover handling."""

    def request(self, method: str, path: str, **arguments: Any) -> httpx.Response:
        return self._send(self._bulk, method, path, **arguments)


class RelayMailbox(HttpMailbox):
    """Mailbox for islands that can only connect outwards. The hub holds all messages, and any thread of rank 0 may call.

    The peers' statuses come with the replies to this island's heartbeats, and expire after a heartbeat timeout. So
    while the hub is unreachable, the island has no peers and trains alone.
    """

    reset = f"stop the hub and delete {HubPaths.gossip} in hub.dir"

    def __init__(
        self, lighthouse: LighthouseConfig, transport: TransportConfig,
        status: Status, run_id: str, awake: Callable[[], bool], offline_timeout_s: float = 0.0,
    ) -> None:  # fmt: skip
        super().__init__(status, lighthouse, transport, awake)
        self._link = _RawLink(transport, run_id, status.member, RELAY_CONNECTIONS, self._rate_limit)
        self._statuses: dict[int, Status] = {}
        self._valid_until = -math.inf
        self._offline_timeout_s = offline_timeout_s
        self._unacknowledged: set[str] = set()
        self._lock = threading.Lock()
        self._start_heartbeats(status.island)

    def statuses(self) -> dict[int, Status]:
        return self._statuses if time.monotonic() < self._valid_until else {}

    def last_turns(self) -> dict[int, int]:
        return self._turns | super().last_turns()

    def offline_too_long(self) -> str:
        silent_s = time.monotonic() - self._valid_until + self.lighthouse.heartbeat_timeout_s
        is_too_long = 0 < self._offline_timeout_s < silent_s
        if self.statuses() or not is_too_long:
            return ""
        return f"no response from {self._link.url} for {silent_s:.0f} s (island.offline_timeout_s)"

    def is_hub_down(self) -> bool:
        return not self.statuses()

    def outage(self) -> str:
        silent = f"the hub does not respond ({self._last_error or self._link.url})"
        return super().outage() or (silent if self.is_hub_down() else "")

    def poll(self, peer: Member, turn: int, topic: str, wait_s: float) -> bytes | None:
        # The hub keeps a message until a later poll acknowledges it, so a failed download can be repeated.
        key = key_of(peer, turn, topic)
        with self._lock:
            received = self._unacknowledged
            self._unacknowledged = set()
        params = {"key": key, "wait_ms": int(1000 * wait_s), "ack": sorted(received)}
        response = self._link.request(
            "GET", MESSAGE, params=params, timeout=wait_s + self.lighthouse.heartbeat_timeout_s
        )
        if response.status_code == httpx.codes.NO_CONTENT:
            return None
        if xxhash.xxh3_64_hexdigest(response.content) != response.headers.get(CHECKSUM):
            raise Unreachable("a message does not match its checksum")
        with self._lock:
            self._unacknowledged.add(key)
        return response.content

    def close(self, phase: str) -> None:
        super().close(phase)
        self._link.close()

    def _request(self, island: int, method: str, path: str, **arguments: Any) -> httpx.Response:
        if path == STATUS:
            # A hub without a protocol number rejects this form, so its islands never see this one.
            arguments["json"] = THIS_RELEASE.to_json() | {"status": arguments["json"]}
        return self._link.request(method, path, **arguments)

    def _on_reply(self, statuses: dict[int, Status]) -> None:
        super()._on_reply(statuses)
        self._statuses = statuses
        self._valid_until = time.monotonic() + self.lighthouse.heartbeat_timeout_s


def open_mailbox(
    island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig,
    status: Status, run_id: str, awake: Callable[[], bool],
) -> Mailbox:  # fmt: skip
    """Open the mailbox that ``transport.kind`` selects. Raises UserError if it is not configured or cannot start."""
    if transport.traits.hub_http:
        if not transport.urls:
            raise UserError(
                "transport.urls is empty: start `torchtitan-diloco hub serve` and give its address"
            )
        offline_s = island.offline_timeout_s
        offline_s = HubTransport.offline_timeout_s if offline_s is None else offline_s
        return RelayMailbox(lighthouse, transport, status, run_id, awake, offline_s)
    if not lighthouse.address:
        raise UserError(
            "lighthouse.address is empty: start `torchtitan-diloco lighthouse` and give its address"
        )
    return DirectMailbox(island, lighthouse, transport, status, run_id, awake)
