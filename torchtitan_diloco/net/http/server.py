"""Build HTTP servers, their connections, and their responses to rejected requests. Does not import torch."""

import logging
import math
import resource
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Literal
from weakref import WeakSet, WeakValueDictionary

import uvicorn
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.protocol import PROTOCOL

logger = logging.getLogger(__name__)

HEADERS_LIMIT = 64 << 10  # bytes
REASON_LIMIT = 2000  # characters
CONNECTIONS = 4096  # maximum; each uses memory before it is authenticated
FILES = 64  # descriptors reserved for the process's files
WARN_S = 60.0  # interval between warnings about rejected connections

RECORD = 16 << 10
"""Most bytes in a TLS record."""
RECORDS = 4
"""Most records that the event loop decrypts before it turns to other connections."""
PIECE = 256 << 10
"""Bytes that a thread receives before it passes them on, while they are in the CPU cache."""

_open: WeakValueDictionary[int, "ServerSocket"] = WeakValueDictionary()
_scratch = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


@contextmanager
def _own_errors() -> Iterator[None]:
    """Keep a connection's failure from the next connections of this thread.

    Python can leave a reset in OpenSSL's queue of the thread's errors, and then reports it for any call that has to wait.
    """
    try:
        yield
    except OSError:
        with suppress(ssl.SSLError):
            _scratch.set_ciphers("")  # this fails, and empties the queue
        raise


class ServerSocket:
    """An accepted socket, with TLS if ``context`` is given. The handshake takes place in the first calls of ``recv``.

    The event loop serves it, but can lend it to a thread for ``receive_body`` or ``send_body``, and meanwhile neither
    reads nor writes. asyncio's own TLS decrypts on the event loop, through buffers that no thread may touch. Here the
    socket does the TLS itself, so asyncio sees a plain connection, and a thread can encrypt a body straight from a tensor.
    """

    def __init__(self, link: socket.socket, context: ssl.SSLContext | None) -> None:
        """Raises OSError if the client has already gone."""
        link.setblocking(False)
        self.is_encrypted = context is not None
        self._link = link
        if context is not None:
            self._link = context.wrap_socket(link, server_side=True, do_handshake_on_connect=False)
            try:  # without a peer, some versions of Python leave the socket unencrypted
                self._link.getpeername()
            except OSError:
                self._link.close()
                raise
        self._lock = threading.Lock()
        self._is_lent = False
        self._is_closed = False
        _open[self._link.fileno()] = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    def recv(self, size: int) -> bytes:
        """Read whole records, because the selector would not report the rest of one. Raises BlockingIOError."""
        if not self.is_encrypted:
            return self._link.recv(size)
        records: list[bytes] = []
        with _own_errors(), suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):  # no more has arrived
            while len(records) < max(1, min(RECORDS, size // RECORD)) and (not records or records[-1]):
                records.append(self._link.recv(RECORD))
        if not records:
            raise BlockingIOError
        return b"".join(records)

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send what the connection accepts. The next call must begin with the rest. Raises BlockingIOError."""
        if not self.is_encrypted:
            return self._link.send(data)
        sent = 0
        # asyncio resizes its buffer afterwards, which no view may outlast.
        with memoryview(data) as view, _own_errors(), suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while sent < len(view):
                with view[sent:] as rest:
                    sent += self._link.send(rest)
        if not sent and len(data):
            raise BlockingIOError
        return sent

    def sendmsg(self, buffers: Iterable[bytes | bytearray | memoryview]) -> int:
        return self.send(next(iter(buffers)))

    def read_ahead(self) -> bytes:
        """Return what a thread has left of a record that it decrypted."""
        is_left = isinstance(self._link, ssl.SSLSocket) and not self._is_closed and self._link.pending()
        return self._link.recv(RECORD) if is_left else b""

    def close(self) -> None:
        """Close the connection. While it is lent, make the thread fail instead, which then closes it."""
        with self._lock:
            self._is_closed = True
            if self._is_lent:
                # The plain socket's method leaves the TLS state alone, which belongs to the thread.
                with suppress(OSError):  # the client has already gone
                    socket.socket.shutdown(self._link, socket.SHUT_RDWR)
                return
            _open.pop(self._link.fileno(), None)
            if isinstance(self._link, ssl.SSLSocket):
                with suppress(OSError, ValueError), _own_errors():  # the connection is closed either way
                    self._link.unwrap()  # sends the closing alert, and does not wait for the peer's
            self._link.close()

    def receive_body(self, nbytes: int, consume: Callable[[memoryview], None], timeout_s: float) -> None:
        """Pass the next ``nbytes`` to ``consume``, in pieces that are valid during the call. Raises OSError."""
        buffer = memoryview(bytearray(min(nbytes, PIECE)))
        with self._lent(timeout_s):
            for start in range(0, nbytes, PIECE):
                filled, size = 0, min(PIECE, nbytes - start)
                while filled < size:
                    if not (count := self._link.recv_into(buffer[filled:size])):
                        raise ConnectionError("the body was cut off")
                    filled += count
                consume(buffer[:size])

    def send_body(self, body: memoryview, timeout_s: float) -> None:
        """Send all of ``body``. Raises OSError."""
        with self._lent(timeout_s):
            self._cork(True)  # or each record would be a packet of its own
            try:
                while body:
                    body = body[self._link.send(body) :]
            finally:
                self._cork(False)

    def _cork(self, is_on: bool) -> None:
        if hasattr(socket, "TCP_CORK"):
            self._link.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, is_on)

    @contextmanager
    def _lent(self, timeout_s: float) -> Iterator[None]:
        """Make the socket block, for at most ``timeout_s`` without progress."""
        with self._lock:
            if self._is_closed:
                raise ConnectionError("the connection is closed")
            self._is_lent = True
        try:
            self._link.settimeout(timeout_s)
            with _own_errors():
                yield
        finally:
            with self._lock:
                self._link.setblocking(False)
                self._is_lent, is_closed = False, bool(self._is_closed)
            if is_closed:
                self.close()


def server_socket(descriptor: int) -> ServerSocket | None:
    """Find an open connection by its file descriptor, which is all that asyncio reveals."""
    return _open.get(descriptor)


class ListeningSocket(socket.socket):
    """Take over a listening socket and cap its connections, so that the process can still open files.

    Attributes:
        context: The connections' TLS settings, which the server sets when it starts.
    """

    context: ssl.SSLContext | None = None

    def __init__(self, listening: socket.socket) -> None:
        super().__init__(fileno=listening.detach())
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        self._fd_limit = most - FILES
        self._warned = float("-inf")
        self._links: WeakSet[ServerSocket] = WeakSet()

    def accept(self) -> tuple[Any, Any]:
        link, address = super().accept()
        if len(self._links) >= CONNECTIONS:  # closed ones remain until they are garbage collected
            self._links = WeakSet(each for each in self._links if each.fileno() >= 0)
        # A new descriptor is the lowest that is free.
        if len(self._links) < CONNECTIONS and link.fileno() < self._fd_limit:
            try:
                served = ServerSocket(link, self.context)
            except OSError:  # the client has already gone
                link.close()
                raise ConnectionAbortedError from None
            self._links.add(served)
            return served, address
        link.close()
        if time.monotonic() - self._warned > WARN_S:
            self._warned = time.monotonic()
            logger.warning(
                "rejecting further connections, most recently from %s: the limits are %d connections, and %d files "
                "and connections together (ulimit -Hn)",
                address[0], CONNECTIONS, self._fd_limit,
            )  # fmt: skip
        raise BlockingIOError("connection limit reached")

    def hang_up(self) -> None:
        """Close connections that the server left open during shutdown, so that their clients do not hang."""
        for link in list(self._links):
            link.close()


def _is_unexpected(record: logging.LogRecord) -> bool:
    """uvicorn reports the long polls that every shutdown cancels as an error."""
    return "timeout graceful shutdown exceeded" not in str(record.msg)


class _Server(uvicorn.Server):
    """Leaves TLS to a ``ListeningSocket``'s connections, so that threads can encrypt and decrypt large bodies."""

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        ours = [each for each in sockets or () if isinstance(each, ListeningSocket)]
        context = self.config.ssl
        if ours and ours == sockets:
            self.config.ssl = None
            for each in ours:
                each.context = context
        try:
            await super().startup(sockets)
        finally:
            self.config.ssl = context


def http_server(
    app: ASGIApp,
    *,
    keep_alive_s: int = 5,
    shutdown_s: int | None = None,
    lifespan: Literal["auto", "off"] = "off",
    protocol: type[H11Protocol] = H11Protocol,
    cert: str = "",
    key: str = "",
) -> uvicorn.Server:
    """Build a server, whose ``run`` takes the listening sockets.

    Args:
        keep_alive_s: How long it keeps an unused connection. If clients give theirs up sooner, no request meets a
            connection that is being closed.
        shutdown_s: How long a shutdown waits before it cancels the open requests. None is no limit.
        lifespan: Whether to run the application's start-up and shutdown.
        protocol: Serves each connection.
        cert, key: PEM files for HTTPS, or empty for plain HTTP.
    """
    logging.getLogger("uvicorn.error").addFilter(_is_unexpected)
    config = uvicorn.Config(
        app,
        loop="asyncio",  # other loops bypass ``ListeningSocket.accept``
        http=protocol,
        lifespan=lifespan,
        h11_max_incomplete_event_size=HEADERS_LIMIT,
        ssl_certfile=cert or None,
        ssl_keyfile=key or None,
        log_config=None,  # its default closes every log handler of the process, and absl's then closes stderr
        log_level="warning",
        access_log=False,
        ws="none",
        proxy_headers=False,  # clients could spoof their address
        timeout_keep_alive=keep_alive_s,
        timeout_graceful_shutdown=shutdown_s,
    )
    return _Server(config)


def peer_of(request: Request) -> str:
    """Return the client's address, or "" if it is unknown."""
    return request.client.host if request.client else ""


def problem(reason: str, kind: str, status: int, defaults: RunDefaults | None = None) -> Response:
    """Respond with a ``Problem``."""
    # The reason must be deliverable regardless of its content.
    shown = reason[:REASON_LIMIT].encode(errors="replace").decode()
    body = Problem(PROTOCOL, __version__, kind=kind, error=shown, defaults=defaults)
    return JSONResponse(body.to_json(), status)


def rejection(error: RequestError, status: int) -> Response:
    """Respond to a request that has raised ``error``."""
    response = problem(str(error), error.kind, status, error.defaults)
    if isinstance(error, Busy):
        response.headers["retry-after"] = str(math.ceil(error.retry_s))
    return response
