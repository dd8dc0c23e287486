"""uvicorn, as a hub and its workers use it."""

import logging
import resource
import socket
import time
from typing import Any
from weakref import WeakSet

import uvicorn
from starlette.types import ASGIApp

from torchtitan_diloco.hub.http.limits import HEADERS_LIMIT, RequestLimits, TimeoutProtocol
from torchtitan_diloco.net.http_body import CHUNK_LIMIT

logger = logging.getLogger(__name__)

KEEP_ALIVE_S = 90  # an unused connection; longer than islands keep theirs
CONNECTIONS = 4096  # at most; with TLS each takes a quarter of a megabyte before anybody has shown a token
FILES = 64  # descriptors that connections leave to the process: without its files a hub could not go on
WARN_S = 60.0  # between two lines about connections that are turned away


class ListeningSocket(socket.socket):
    """A listening socket, which takes over another's. However many dial it, the process can still open files."""

    def __init__(self, listening: socket.socket) -> None:
        super().__init__(fileno=listening.detach())
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        self._room, self._warned = min(most - FILES, CONNECTIONS), float("-inf")
        self._links: WeakSet[socket.socket] = WeakSet()

    def accept(self) -> tuple[socket.socket, Any]:
        link, address = super().accept()
        if link.fileno() < self._room:  # a new descriptor is the lowest that is free
            self._links.add(link)
            return link, address
        link.close()
        if time.monotonic() - self._warned > WARN_S:
            self._warned = time.monotonic()
            logger.warning(
                "%d files and connections are open; more connections are turned away, the last from %s",
                self._room, address[0],
            )  # fmt: skip
        raise BlockingIOError("no room for another connection")

    def hang_up(self) -> None:
        """Once the server has ended: it forgets connections that come meanwhile, whose islands would wait for answers."""
        for link in list(self._links):
            link.close()


def server_of(app: ASGIApp, cert: str, key: str) -> uvicorn.Server:
    """cert, key: PEM files, for https; empty: plain HTTP."""
    return uvicorn.Server(
        uvicorn.Config(
            RequestLimits(app, CHUNK_LIMIT),
            loop="asyncio",  # others accept connections without asking ``ListeningSocket``
            http=TimeoutProtocol,
            h11_max_incomplete_event_size=HEADERS_LIMIT,
            ssl_certfile=cert or None,
            ssl_keyfile=key or None,
            log_level="warning",
            access_log=False,
            ws="none",
            proxy_headers=False,  # whoever asks could name another address than its own
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=1,
        )
    )
