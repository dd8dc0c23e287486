"""Build HTTP servers, and their responses to rejected requests. Does not import torch."""

import logging
import math
import resource
import socket
import ssl
import time
from typing import Any, Literal
from weakref import WeakSet

import uvicorn
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from torchtitan_diloco import __version__
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.http.server_socket import ServerSocket
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.protocol import PROTOCOL
from torchtitan_diloco.outer.defaults import RunDefaults

logger = logging.getLogger(__name__)

HEADERS_LIMIT = 64 << 10  # bytes
REASON_LIMIT = 2000  # characters
CONNECTIONS = 4096  # maximum; each uses memory before it is authenticated
FILES = 64  # descriptors reserved for the process's files
WARN_S = 60.0  # interval between warnings about rejected connections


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
        self._fd_limit, self._warned = most - FILES, float("-inf")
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
        ours, context = [each for each in sockets or () if isinstance(each, ListeningSocket)], self.config.ssl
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
