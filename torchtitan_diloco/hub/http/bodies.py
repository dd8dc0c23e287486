"""Move large bodies between a connection and a tensor in a thread, so that the event loop only sees their headers."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import h11
import uvicorn
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Receive, Scope, Send

from torchtitan_diloco.hub.http.limits import RequestLimits, TimeoutProtocol
from torchtitan_diloco.net.http.body import BODY_THREADS, CHUNK_LIMIT
from torchtitan_diloco.net.http.server import HEADERS_LIMIT, http_server
from torchtitan_diloco.net.http.server_socket import ServerSocket, server_socket

LARGE = 128 << 10
"""Bytes from which a thread is cheaper than the event loop."""
THREADS = 512
"""Most bodies in threads at once. The event loop moves any further ones, so that none waits for a stalled link."""

_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="body")  # they start on demand
_free = threading.Semaphore(THREADS)


def server_of(app: ASGIApp, cert: str, key: str) -> uvicorn.Server:
    """Build the server of the hub or a worker, which limits requests and moves large bodies in threads."""
    limited = RequestLimits(app, CHUNK_LIMIT)
    return http_server(
        limited, keep_alive_s=90, shutdown_s=1, lifespan="auto", protocol=BodyProtocol, cert=cert, key=key
    )


class BodyProtocol(TimeoutProtocol):
    """uvicorn's HTTP protocol, which offers handlers the ``BodyThreads`` extension.

    Only a handler can ask for a thread, so a client gets none before it is authenticated.
    """

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._socket: ServerSocket | None = server_socket(transport.get_extra_info("socket").fileno())
        if self._socket is not None:
            self.scheme = "https" if self._socket.is_encrypted else "http"
            self.app = partial(self._run, self.app)

    async def _run(self, app: Any, scope: Scope, receive: Receive, send: Send) -> None:
        scope.setdefault("extensions", {})[BODY_THREADS] = self
        await app(scope, receive, send)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.app = self.config.loaded_app  # ends the reference cycle

    async def receive_body(self, nbytes: int, consume: Callable[[bytes | memoryview], None]) -> bool:
        cycle, link = self.cycle, self._socket
        left = nbytes - len(cycle.body)
        is_plain = self.conn.their_state is h11.SEND_BODY and not cycle.waiting_for_100_continue
        if link is None or not (is_plain and cycle.scope["http_version"] == "1.1" and self._reserve(left)):
            return False
        begun, cycle.body = bytes(cycle.body), bytearray()

        def receive() -> None:
            consume(begun)
            link.receive_body(left, consume, self.body_s)

        await self._in_thread(receive)
        # h11 cannot skip a body, so continue with a parser that has seen a request without one.
        self.conn = cycle.conn = h11.Connection(
            h11.SERVER, self.config.h11_max_incomplete_event_size or HEADERS_LIMIT
        )
        self.conn.receive_data(b"PUT / HTTP/1.1\r\nhost: hub\r\n\r\n")
        self.conn.next_event()
        self._resume(link)
        return True

    async def send_body(self, body: memoryview) -> bool:
        link = self._socket
        is_flushed = not self.transport.get_write_buffer_size() and self.cycle.scope["method"] != "HEAD"
        if link is None or not (is_flushed and self._reserve(len(body))):
            return False
        await self._in_thread(partial(link.send_body, body, self.body_s))
        self.conn.send_with_data_passthrough(h11.Data(data=body))  # type: ignore[arg-type]  # only counts the bytes
        self._resume(link)
        return True

    def _reserve(self, nbytes: int) -> bool:
        return nbytes >= LARGE and not self.transport.is_closing() and _free.acquire(blocking=False)

    async def _in_thread(self, move: Callable[[], None]) -> None:
        """Lend the connection to the reserved thread. After any error, the connection is in an unknown state and is cut."""
        self.flow.pause_reading()
        self.cycle.disconnected = True  # until the body is through; uvicorn then sends nothing
        try:
            try:
                moving = _threads.submit(move)
            except RuntimeError as error:  # the host allows no further thread
                _free.release()
                raise ConnectionError(str(error)) from None
            moving.add_done_callback(lambda _: _free.release())
            await asyncio.wrap_future(moving)
        except BaseException as error:
            self.transport.abort()
            if isinstance(error, OSError):
                raise ClientDisconnect from None
            raise
        if self.transport.is_closing():
            raise ClientDisconnect
        self.cycle.disconnected = False

    def _resume(self, link: ServerSocket) -> None:
        """Take the connection back. A client may have sent its next request already."""
        self.flow.resume_reading()
        if pipelined := link.read_ahead():
            self.conn.receive_data(pipelined)
        self.handle_events()
        self._enter("")
