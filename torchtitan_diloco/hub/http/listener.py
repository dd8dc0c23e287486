"""Listening socket and uvicorn settings shared by the hub and its workers."""

import logging
import resource
import socket
import ssl
import time
from typing import Any
from weakref import WeakSet

import uvicorn
from starlette.types import ASGIApp

from torchtitan_diloco.hub.http.bodies import BodyProtocol
from torchtitan_diloco.hub.http.limits import HEADERS_LIMIT, RequestLimits
from torchtitan_diloco.net.http_body import CHUNK_LIMIT
from torchtitan_diloco.net.server_socket import ServerSocket

logger = logging.getLogger(__name__)

KEEP_ALIVE_S = 90  # an unused connection; longer than islands keep theirs
CONNECTIONS = 4096  # maximum; each uses memory before it is authenticated
FILES = 64  # descriptors reserved for the hub's files
WARN_S = 60.0  # interval between warnings about rejected connections


class ListeningSocket(socket.socket):
    """Take over a listening socket and cap its connections, so that the process can still open files.

    Attributes:
        context: The connections' TLS settings, which ``server_of``'s server sets when it starts.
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


def server_of(app: ASGIApp, cert: str, key: str) -> uvicorn.Server:
    """Build the server. ``cert`` and ``key`` are PEM files for HTTPS, or empty for plain HTTP."""
    logging.getLogger("uvicorn.error").addFilter(_is_unexpected)
    return _Server(
        uvicorn.Config(
            RequestLimits(app, CHUNK_LIMIT),
            loop="asyncio",  # other loops bypass ``ListeningSocket.accept``
            http=BodyProtocol,
            h11_max_incomplete_event_size=HEADERS_LIMIT,
            ssl_certfile=cert or None,
            ssl_keyfile=key or None,
            log_level="warning",
            access_log=False,
            ws="none",
            proxy_headers=False,  # clients could spoof their address
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=1,
        )
    )
