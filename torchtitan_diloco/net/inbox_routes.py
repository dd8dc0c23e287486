"""HTTP routes of an inbox. The server that mounts them authenticates the island named in the headers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import xxhash
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from torchtitan_diloco.net.errors import RequestError, parse_message, parse_natural
from torchtitan_diloco.net.http.body import CHUNK_LIMIT, body_of, query
from torchtitan_diloco.net.http.client import CHECKSUM, INCARNATION, ISLAND
from torchtitan_diloco.net.inbox import UNORDERED, Address, Inbox, Status
from torchtitan_diloco.outer.quorum import Member

STATUS, MESSAGE = "/gossip/status", "/gossip/message"
STATUS_LIMIT = 64 << 10  # bytes
KEY_LIMIT = 300  # characters
LONGEST_POLL_S = 1.0

Handler = Callable[[Request], Awaitable[Response]]
Unwrap = Callable[[int, dict[str, Any]], Any]


def key_of(peer: Member, turn: int, topic: str) -> str:
    """Name a message to or from ``peer`` in a query string."""
    return f"{peer.island}/{turn}/{topic}/{peer.incarnation}"


def _parse_key(key: str) -> tuple[Member, int, str]:
    if key.count("/") < 3 or len(key) > KEY_LIMIT:
        raise RequestError("malformed", f"key is {key!r}")
    island, turn, topic, incarnation = key.split("/", 3)
    number = UNORDERED if turn == str(UNORDERED) else parse_natural(turn, "the turn")
    return Member(parse_natural(island, "the peer"), incarnation), number, topic


def _caller(request: Request) -> Member:
    island = parse_natural(request.headers.get(ISLAND, ""), f"the header {ISLAND}")
    return Member(island, request.headers.get(INCARNATION, "")[:KEY_LIMIT])


def _incoming(request: Request, key: str) -> Address:
    sender, turn, topic = _parse_key(key)
    return Address(sender, _caller(request), turn, topic)


class InboxRoutes:
    """Handlers are idempotent and raise RequestError. An island can only send as itself and read its own messages."""

    def __init__(
        self, inbox: Inbox, lists_all: bool = True, unwrap: Unwrap = lambda island, data: data
    ) -> None:
        """Serve an inbox.

        Args:
            lists_all: The reply to a heartbeat lists every island, instead of only the holder of the caller's id.
            unwrap: Returns the status in an island's heartbeat. Raises RequestError.
        """
        self._unwrap = unwrap
        self.inbox, self._lists_all = inbox, lists_all
        self._arrived = asyncio.Condition()

    def routes(self) -> list[tuple[str, str, Handler]]:
        return [("POST", STATUS, self._status), ("PUT", MESSAGE, self._put), ("GET", MESSAGE, self._get)]

    async def _status(self, request: Request) -> Response:
        data = parse_message(await body_of(request, STATUS_LIMIT))
        status = Status.from_json(self._unwrap(_caller(request).island, data))
        if status.member != _caller(request):
            raise RequestError("malformed", "the status belongs to another island")
        self.inbox.announce(status)
        listed = [one for i, one in self.inbox.statuses().items() if self._lists_all or i == status.island]
        return JSONResponse({"islands": [asdict(one) for one in listed], "turns": dict(self.inbox.turns)})

    async def _put(self, request: Request) -> Response:
        address = Address(_caller(request), *_parse_key(request.query_params.get("key", "")))
        data = await body_of(request, CHUNK_LIMIT)
        if xxhash.xxh3_64_hexdigest(data) != request.headers.get(CHECKSUM):
            raise RequestError("malformed", "the message does not match its checksum")
        self.inbox.put(address, data)
        async with self._arrived:
            self._arrived.notify_all()
        return JSONResponse({})

    async def _get(self, request: Request) -> Response:
        """Long-poll for a message. It stays available for retries until a later request acknowledges it."""
        address = _incoming(request, request.query_params.get("key", ""))
        wait_s = min(query(request, "wait_ms") / 1000, LONGEST_POLL_S)
        for key in request.query_params.getlist("ack"):
            self.inbox.delete(_incoming(request, key))
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s), self._arrived:
                await self._arrived.wait_for(lambda: self.inbox.get(address) is not None)
        data = self.inbox.get(address)
        if data is None:
            return Response(status_code=204, headers={"cache-control": "no-store"})
        return Response(data, headers={CHECKSUM: xxhash.xxh3_64_hexdigest(data), "cache-control": "no-store"})
