"""Authentication and authorization of hub requests, with tokens and certificates that may change while the server runs."""

import asyncio
import hmac
import ipaddress
import logging
import os
import ssl
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import uvicorn
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.http.client import CHALLENGE, PROOF, PROOF_ROUTE, client_proof, server_proof
from torchtitan_diloco.net.http.server import peer_of, rejection
from torchtitan_diloco.net.http.tls import server_context
from torchtitan_diloco.net.tokens import (
    OPERATOR,
    OWNER,
    READER,
    account_digests,
    digest,
    is_same_proof,
    proof_of,
    read_tokens,
)
from torchtitan_diloco.store.folder import island_name

logger = logging.getLogger(__name__)

FAILURES = 10  # wrong tokens per address and WINDOW_S before further ones are rate-limited
WINDOW_S = 60.0
PEERS = 4096  # addresses tracked for rate limiting

ISLANDS: frozenset[str] = frozenset()
"""Role of island requests: only the island named in the request is authorized."""
SPOOL = "spool"
"""Peer address of spool messages, which are authenticated individually (see ``Access.proves``)."""
READERS = frozenset({READER, OPERATOR})
OPERATORS = frozenset({OPERATOR})


class Access:
    """Access control. ``tokens`` maps names to digests (see ``net.tokens.hub_digests``).

    None allows every request. It is for simulations, and no command serves with it.
    """

    def __init__(
        self, tokens: Mapping[str, bytes] | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._tokens = tokens
        self._now = now
        self._failures: dict[str, list[float]] = {}

    def replace(self, tokens: Mapping[str, bytes]) -> None:
        """Use these tokens for all further requests."""
        self._tokens = tokens

    def admits(self, island: int) -> bool:
        """Return whether an island has a token, or needs none."""
        return self._tokens is None or not self._tokens.keys().isdisjoint({OWNER, island_name(island)})

    def answer(self, challenge: str, proof: str, peer: str) -> str:
        """Prove to a client that this server holds its token; see ``net.http.client``. Raises as ``check`` does."""
        for key in (self._tokens or account_digests()).values():
            if is_same_proof(proof, client_proof(key, challenge)):
                return server_proof(key, challenge)
        self._count(_network(peer))
        raise RequestError("forbidden", "the hub does not know this token")

    def check(self, who: frozenset[str], island: str | None, authorization: str | None, peer: str) -> None:
        """Authorize a request from address ``peer``. ``who`` lists the allowed names; if empty, only ``island`` is allowed.

        Raises RequestError, or Busy after too many wrong tokens from the address. A valid token is always accepted, so that
        guessing cannot lock out islands that share an address.
        """
        if self._tokens is None or (peer == SPOOL and not who):
            return
        scheme, _, token = (authorization or "").partition(" ")
        if scheme.lower() != "bearer" or not token:
            raise RequestError("forbidden", "this server requires a token, but none was sent")
        name = self._name(token.strip())
        if name is None:
            self._count(_network(peer))
            raise RequestError("forbidden", "the hub does not know this token")
        if name != OWNER and name not in (who or {island_name(str(island))}):
            asked = (
                f"act as island {island}"
                if not who
                else f"use routes reserved for {' and '.join(sorted(who))}"
            )
            raise RequestError("forbidden", f"this is the token of {name}, which may not {asked}")

    def proves(self, island: int, data: bytes, proof: str) -> bool:
        """Verify that a spool message's sender knows the island's token, which is never written to the spool."""
        if self._tokens is None:
            return True
        key = self.key_of(island)
        return key is not None and is_same_proof(proof, proof_of(key, data))

    def key_of(self, island: int) -> bytes | None:
        """Return the digest of an island's token, or None if it has none."""
        tokens = self._tokens or account_digests()
        return tokens.get(island_name(island)) or tokens.get(OWNER)

    def _count(self, source: str) -> None:
        """Count a wrong token. Raises Busy above the limit."""
        recent = [at for at in self._failures.get(source, ()) if self._now() - at < WINDOW_S]
        if len(recent) >= FAILURES:
            raise Busy(f"too many wrong tokens from {source}", WINDOW_S - (self._now() - recent[0]))
        self._failures[source] = [*recent, self._now()]
        self._tidy()
        logger.warning("a wrong token from %s", source)

    def _name(self, token: str) -> str | None:
        given = digest(token)
        found = None
        assert self._tokens is not None
        for name, known in self._tokens.items():  # compare all, to avoid a timing leak
            if hmac.compare_digest(given, known):
                found = name
        return found

    def _tidy(self) -> None:
        if len(self._failures) > PEERS:
            latest = sorted(self._failures.items(), key=lambda entry: entry[1][-1])
            self._failures = dict(latest[-PEERS // 2 :])


def _network(peer: str) -> str:
    """Return the rate-limit key: the address, or its /64 for IPv6, since one host owns the whole prefix."""
    try:
        address = ipaddress.ip_address(peer)
    except ValueError:
        return peer
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is None:
        return str(ipaddress.ip_network((address, 64), strict=False))
    return peer


def challenge_route(access: Access, headers: Callable[[], Mapping[str, str]] = dict) -> Route:
    """Build the route by which a server proves that it holds a client's token. ``HubAuth`` is the client's side.

    ``headers`` returns those that the server adds to every response.
    """

    async def answer(request: Request) -> Response:
        challenge = request.headers.get(CHALLENGE, "")
        try:
            proof = access.answer(challenge, request.headers.get(PROOF, ""), peer_of(request))
            response = Response(headers={PROOF: proof})
        except RequestError as error:
            response = rejection(error, 429 if isinstance(error, Busy) else 403)
        response.headers.update(headers())
        return response

    return Route(PROOF_ROUTE, answer)


class WatchedFiles[T]:
    """Whenever the files have changed, calls ``read`` in a thread and ``apply`` in the event loop.

    If either fails, the previous version stays in use.
    """

    def __init__(self, paths: list[str], read: Callable[[], T], apply: Callable[[T], None]) -> None:
        self._paths = paths
        self._read = read
        self._apply = apply
        self._seen: object = None  # the files may have changed since the server read them
        self._problem = ""

    def _version(self) -> object:
        # A change of permissions shows in ctime.
        return [(s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for s in map(os.stat, self._paths)]

    async def check(self) -> None:
        try:
            if (now := await asyncio.to_thread(self._version)) != self._seen:
                self._apply(await asyncio.to_thread(self._read))
                if self._seen is not None:
                    logger.info("reloaded %s", " and ".join(self._paths))
            self._seen = now
            self._problem = ""
        except (OSError, UserError) as error:
            if self._problem != (problem := str(error)):
                logger.warning("%s; the previous version stays in use", problem)
            self._problem = problem


def reload_credentials(config: uvicorn.Config, access: Access, tokens: str) -> None:
    """Have a server check its certificate and the file ``tokens`` about once a second."""
    cert = str(config.ssl_certfile or "")
    key = str(config.ssl_keyfile or "")
    watched: list[WatchedFiles[Any]] = []

    def serve(context: ssl.SSLContext) -> None:
        """Switch new connections to ``context``. A failed load into the server's own would leave it without a key."""
        assert config.ssl is not None
        config.ssl.sni_callback = lambda connection, _name, _initial: setattr(connection, "context", context)

    async def check() -> None:
        for files in watched:
            await files.check()

    if tokens:
        watched.append(WatchedFiles([tokens], partial(read_tokens, tokens), access.replace))
    if cert:
        watched.append(WatchedFiles([cert, key or cert], partial(server_context, cert, key), serve))
    if watched:
        config.callback_notify = check
        config.timeout_notify = 0
