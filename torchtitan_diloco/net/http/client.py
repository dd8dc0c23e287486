"""Create every HTTP client of the package: through the site's proxy or direct, and with the hub's token.

This module imports nothing slow.
"""

import secrets
import select
import string
import time
import weakref
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from ssl import PROTOCOL_TLS_CLIENT, SSLContext
from typing import Any
from urllib.parse import quote, urlsplit
from urllib.request import getproxies, proxy_bypass

import httpcore
import httpx

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.tokens import TokenFile, digest, how_to_copy, is_same_proof, proof_of
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.util.network import bracketed, is_loopback, keep_alive

RUN, ISLAND, INCARNATION = "x-diloco-run", "x-diloco-island", "x-diloco-incarnation"
EPOCH, CHECKSUM = "x-diloco-epoch", "x-diloco-xxh3"
KEPT_S = 60.0
"""Keep-alive time of idle connections. Reconnecting over a saturated link may take a second."""

READ = 120 << 10
"""Bytes taken from a connection at a time; from 128 KB on the C library would get fresh memory for each."""
SENT = 64 << 10
"""Bytes per send. The connect timeout applies to each, so a slow link is not mistaken for a dead one."""
ROOM, FILLED = "diloco.room", "diloco.filled"
"""httpx extensions: a request's target buffer for the response body, and the response's flag that it was filled."""

PROOF_ROUTE = "/proof"
CHALLENGE = "x-diloco-challenge"
PROOF = "x-diloco-proof"


def _keep_new_connections_alive(event: str, details: Mapping[str, Any]) -> None:
    """Follow httpcore's trace. A server's own probes end at a proxy, and httpx sets no options on the way to one."""
    if event.endswith(".connect_tcp.complete"):
        keep_alive(details["return_value"].get_extra_info("socket"))


def _read_more(
    stream: Any, kind: type[httpcore.NetworkStream], size: int, timeout: float | None = None
) -> bytes:
    """Read a payload in larger pieces than httpcore's 64 KB, each of which passes through five layers of Python.

    ``stream`` is a weak proxy of a ``kind``.
    """
    return kind.read(stream, READ, timeout)


class AcyclicClient(httpx.Client):
    """A client whose responses are freed without the garbage collector, which TorchTitan disables.

    In httpx 0.28 a response and its stream refer to each other. That cycle holds both bodies.
    """

    def send(self, request: httpx.Request, *, stream: bool = False, **options: Any) -> httpx.Response:
        request.extensions.setdefault("trace", _keep_new_connections_alive)
        try:
            response = super().send(request, stream=True, **options)
        finally:
            room = request.extensions.pop(ROOM, None)  # an exception refers to its request
        if room is not None and (connection := response.extensions.get("network_stream")):
            connection.read = partial(_read_more, weakref.proxy(connection), type(connection))
        if not stream:
            try:
                response.read()
            finally:
                response.close()
                response.stream = httpx.ByteStream(b"")
        return response


class ClientPool:
    """Lends each request a client of its own, and discards a client whose request has failed.

    httpcore 1.0 keeps a proxy tunnel whose TLS handshake has failed in its pool for ever, so a client that is used again
    after such failures runs out of connections.

    Args:
        make: Creates a client. It is called once immediately, so that its errors surface early.
    """

    def __init__(self, make: Callable[[], httpx.Client]) -> None:
        self._make = make
        self._idle = deque([make()])
        self._closed = False

    def request(self, method: str, url: str, **arguments: Any) -> httpx.Response:
        """Like ``httpx.Client.request``. Raises RuntimeError once the pool is closed."""
        if self._closed:
            raise RuntimeError("the client has been closed")
        idle = self._idle
        try:
            client = idle.pop()
        except IndexError:
            client = self._make()
        try:
            response = client.request(method, url, **arguments)
        except BaseException:
            client.close()
            raise
        idle.append(client)
        if idle is not self._idle or self._closed:
            _close_all(idle)
        return response

    def reset(self) -> None:
        """Open new connections for all further requests. Those under way continue."""
        idle = self._idle
        self._idle = deque()
        _close_all(idle)

    def close(self) -> None:
        self._closed = True
        self.reset()


def _close_all(clients: deque[httpx.Client]) -> None:
    with suppress(IndexError):  # none is left; another thread may take the last one
        while True:
            clients.pop().close()


class DirectTransport(httpx.BaseTransport):
    """Transport for payloads without a proxy. It receives into the request's ``ROOM``, where httpcore copies repeatedly.

    Args:
        connections: Number of idle connections that are kept per server.
    """

    def __init__(self, trusted: SSLContext | None, connections: int) -> None:
        self._trusted = trusted
        self._connections = connections
        self._idle: dict[tuple[str, bytes], deque[tuple[HTTPConnection, float]]] = {}

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        idle = self._idle.setdefault((request.url.scheme, request.url.netloc), deque())
        connection = self._reuse(idle) or self._create(request.url)
        reusable = False
        try:
            response = self._exchange(connection, request)
            # uvicorn closes the connection after an internal error, without announcing it.
            reusable = (
                bool(connection.sock) and not response.is_server_error and len(idle) < self._connections
            )
            return response
        except (HTTPException, OSError) as error:
            raise httpx.TransportError(str(error) or type(error).__name__) from error
        finally:
            if reusable:
                idle.append((connection, time.monotonic()))
            else:
                connection.close()

    def _create(self, url: httpx.URL) -> HTTPConnection:
        if url.scheme == "https":
            return HTTPSConnection(url.raw_host.decode(), url.port or 443, context=self._trusted)
        if url.scheme == "http":
            return HTTPConnection(url.raw_host.decode(), url.port or 80)
        raise httpx.UnsupportedProtocol(f"{url} is not an HTTP address")

    @staticmethod
    def _reuse(idle: deque[tuple[HTTPConnection, float]]) -> HTTPConnection | None:
        """Take the latest connection that the server has not closed and that a middlebox is unlikely to have dropped."""
        with suppress(IndexError):  # none is left
            while True:
                connection, since = idle.pop()
                closed = select.poll()
                closed.register(connection.sock, select.POLLIN)
                if time.monotonic() - since <= KEPT_S and not closed.poll(0):
                    return connection
                connection.close()
        return None

    @staticmethod
    def _exchange(connection: HTTPConnection, request: httpx.Request) -> httpx.Response:
        seconds, room = request.extensions["timeout"], request.extensions.get(ROOM)
        if connection.sock is None:
            connection.timeout = seconds["connect"]
            connection.connect()
        keep_alive(connection.sock)
        connection.sock.settimeout(seconds["connect"])
        body = memoryview(request.read())
        pieces = [body[at : at + SENT] for at in range(0, len(body), SENT)]
        with suppress(BrokenPipeError, ConnectionResetError):  # the server may have rejected the body early
            connection.request(request.method, request.url.raw_path.decode(), pieces or None, request.headers)
        connection.sock.settimeout(seconds["read"])
        with connection.getresponse() as answer:
            headers = httpx.Headers(answer.getheaders(), encoding="latin-1")
            if room is None or answer.status != httpx.codes.OK or answer.length != len(room):
                return httpx.Response(answer.status, headers=headers, content=answer.read())
            if (received := answer.readinto(room)) != len(room):
                raise HTTPException(f"the response ended after {received} of {len(room)} bytes")
            return httpx.Response(answer.status, headers=headers, extensions={FILLED: True})

    def close(self) -> None:
        for idle in list(self._idle.values()):
            while connection := self._reuse(idle):
                connection.close()


def direct_client(verify: SSLContext | bool | None = None, **options: Any) -> httpx.Client:
    """Create a client that ignores proxies, for peers, workers and the Lighthouse. ``options`` are those of httpx.

    By default it trusts no certificate, which saves the 30 ms that loading them takes.
    """
    trusted = SSLContext(PROTOCOL_TLS_CLIENT) if verify is None else verify
    return AcyclicClient(verify=trusted, trust_env=False, **options)


def direct_async_client(**options: Any) -> httpx.AsyncClient:
    """Create a client for an event loop that ignores proxies. ``options`` are those of httpx."""
    return httpx.AsyncClient(trust_env=False, **options)


def make_client(
    urls: Sequence[str],
    headers: Mapping[str, str],
    trusted: SSLContext,
    connections: int,
    timeout: httpx.Timeout,
    transport: httpx.BaseTransport | None = None,
    *,
    auth: httpx.Auth | None = None,
) -> httpx.Client:
    """Create a client that uses the site's proxy (HTTPS_PROXY etc.), except for the local machine.

    ``transport`` defaults to httpx's own. Raises UserError if the environment names an unusable proxy.
    """
    limits = httpx.Limits(
        max_connections=connections, max_keepalive_connections=connections, keepalive_expiry=KEPT_S
    )
    direct = {f"all://{host}": None for host in map(host_of, urls) if is_loopback(host)}
    client = partial(
        AcyclicClient,
        headers=headers,
        verify=trusted,
        limits=limits,
        timeout=timeout,
        transport=transport,
        auth=auth,
    )
    unusable = ValueError, ImportError, httpx.InvalidURL
    with suppress(*unusable):
        return client(mounts=direct)
    # httpx rejects any proxy variable that it cannot use, even one that these URLs do not need.
    try:
        needed = {
            f"{urlsplit(url).scheme}://{host_of(url)}": httpx.HTTPTransport(
                trusted, limits=limits, proxy=proxy
            )
            for url in urls
            if (proxy := _proxy_for(url))
        }
        return client(mounts=needed, trust_env=False)
    except unusable as error:
        raise UserError(
            f"the environment names a proxy that cannot be used ({error}); correct https_proxy, http_proxy or "
            "all_proxy, in lower or upper case, or name the hub in no_proxy"
        ) from None


def _proxy_for(url: str) -> str:
    """Return the URL of the proxy that the environment names for ``url``, or ""."""
    parts = urlsplit(url)
    named = getproxies()
    host = parts.hostname or ""
    proxy = named.get(parts.scheme) or named.get("all")
    if not proxy or is_loopback(host) or proxy_bypass(host):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def is_direct() -> bool:
    """Whether the environment names no proxy at all."""
    return not {"http", "https", "all"} & getproxies().keys()


def route_to(url: str) -> str:
    """Format the address for display, with the proxy that the environment names for it."""
    if not (proxy := _proxy_for(url)):
        return url
    return f"{url} (via the proxy at {proxy.rpartition('//')[2].rpartition('@')[2].rstrip('/')})"


def as_header(run_id: str) -> str:
    """Encode the ``RUN`` header value. Headers allow neither non-ASCII characters nor surrounding whitespace."""
    return quote(run_id, safe=string.punctuation.replace("%", ""))


def host_of(url: str) -> str:
    return bracketed(urlsplit(url).hostname or "")


def client_proof(key: bytes, challenge: str) -> str:
    return proof_of(key, f"client {challenge}".encode())


def server_proof(key: bytes, challenge: str) -> str:
    return proof_of(key, f"server {challenge}".encode())


def token_remedy(token_file: str, island: int) -> str:
    """Say what to do about a token that the hub refuses. ``token_file`` is the island's transport.token_file."""
    issued = f"give transport.token_file with the token that hub.tokens has for {island_name(island)}"
    if token_file:
        return issued
    copy = how_to_copy("the hub's machine")
    return f"if this is your hub, {copy}, or {issued}"


class HubAuth(httpx.Auth):
    """Adds the token to requests once the hub has proven that it holds it too. Clients and threads may share it.

    Each of the hub's ``urls`` must answer a challenge first, and again after a failed request, because another program
    may have its port by then. A refused challenge stands in for the request's response. Other addresses are workers that
    the hub has named. A token that was issued for a hub with HTTPS needs no challenge, since the certificate is the proof.
    """

    def __init__(self, token_file: TokenFile, urls: Sequence[str]) -> None:
        self._token_file = token_file
        self._urls = [url.rstrip("/") for url in urls]
        self._proven: dict[str, str] = {}  # address -> token

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
        token = self._token_file.token
        url = self._hub_of(request.url)
        if url and self._proven.get(url) != token:
            challenge = secrets.token_hex(16)
            response = yield _challenge(request, url, challenge, digest(token))
            if not response.is_success:
                return
            if not is_same_proof(response.headers.get(PROOF), server_proof(digest(token), challenge)):
                raise httpx.ProtocolError("the server does not hold the token, so it is not this run's hub")
            self._proven[url] = token
        request.headers["authorization"] = f"Bearer {token}"
        is_accepted = False
        try:
            response = yield request
            is_accepted = response.status_code not in (401, 403, 429)
        finally:
            if not is_accepted:
                self._proven.pop(url, None)

    def _hub_of(self, target: httpx.URL) -> str:
        """Return the address that must prove itself for a request, or ""."""
        if target.scheme == "https" and self._token_file.is_named:
            return ""
        return next((url for url in self._urls if str(target).startswith(_normalized(url))), "")


@cache
def _normalized(url: str) -> str:
    """Return how httpx spells the beginning of each request to ``url``."""
    try:
        return str(httpx.URL(f"{url}/"))
    except httpx.InvalidURL:  # no request can have it
        return url


def _challenge(request: httpx.Request, url: str, challenge: str, key: bytes) -> httpx.Request:
    """The client proves itself first, so that an unknown client gets nothing against which to guess a token."""
    extensions: dict[str, Any] = {
        name: request.extensions[name] for name in ("timeout", "trace") if name in request.extensions
    }
    headers = {CHALLENGE: challenge, PROOF: client_proof(key, challenge)}
    return httpx.Request("GET", url + PROOF_ROUTE, headers=headers, extensions=extensions)
