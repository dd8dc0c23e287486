"""Mailbox for islands that reach each other. Each gateway serves its own inbox; the Lighthouse only supplies addresses."""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Any

import httpx
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.gloo.control_plane import TICKET
from torchtitan_diloco.exchange.gloo.membership import Membership, Peer
from torchtitan_diloco.exchange.gloo.sync_replicas import require_no_other_token
from torchtitan_diloco.exchange.gossip.http import DEPARTURE_S, HttpMailbox
from torchtitan_diloco.exchange.gossip.mailbox import take
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import INCARNATION, ISLAND, KEPT_S, direct_client
from torchtitan_diloco.net.http.hub_auth import CHALLENGE, PROOF, ROUTE
from torchtitan_diloco.net.http.server import http_server, problem, rejection
from torchtitan_diloco.net.inbox import Address, Inbox, Status
from torchtitan_diloco.net.inbox_routes import Handler, InboxRoutes
from torchtitan_diloco.net.progress_marks import RESET, read_marks
from torchtitan_diloco.net.run_key import RunKey, matches
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.tracebacks import drop_tracebacks
from torchtitan_diloco.util.listening import bind, url_of
from torchtitan_diloco.util.network import advertised
from torchtitan_diloco.util.runtime import time

REACH_S = 10.0  # for the Lighthouse's first response


class DirectMailbox(HttpMailbox):
    """Sends to each peer's own inbox, so that a failed connection affects only one pair.

    On rank 0, one thread serves this island's inbox, and the quorum thread of ``Membership`` adds peers. Liveness comes
    from the peers' own heartbeats, so islands keep mixing while the Lighthouse is down, but none can join.
    """

    reset = RESET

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
        self._proven: set[Member] = (
            set()
        )  # peers that have answered a challenge since their last failed request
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

    def raise_if_other_release(self) -> None:
        if others := self._members.other_releases:
            raise others[0].mismatch(self.status.island)

    def raise_if_other_token(self, *, has_trained: bool) -> None:
        for other in self._members.other_tokens:
            if other.slot or not has_trained:
                raise self._members.key.refusal(f"island {other.island}")

    def record_turn(self, turn: int) -> None:
        self._members.update(slot=turn)
        self._members.marks_progress = True

    def last_turns(self) -> dict[int, int]:
        return read_marks(self._members.address, self._run_id)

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
        response = self._send(peer, "GET", ROUTE, headers={CHALLENGE: challenge}, timeout=timeout_s)
        if not matches(response.headers.get(PROOF), self._members.key.answer(challenge, peer.member)):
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
        if not matches(request.headers.get(TICKET), ticket):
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
    return Starlette(routes=[*routes, Route(ROUTE, partial(answer, prove))])
