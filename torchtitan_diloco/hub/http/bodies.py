"""How the hub and its workers receive requests and send bodies.

Size and time limits apply before a request is handled. Large bodies move between a connection and a tensor in a thread, so
that the event loop only sees their headers.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import h11
import uvicorn
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from torchtitan_diloco.net.http.body import BODY_THREADS, CHUNK_LIMIT
from torchtitan_diloco.net.http.server import HEADERS_LIMIT, ServerSocket, http_server, server_socket

HEADERS_S = 20.0  # from the connection, or a request's first byte, to the end of the headers
BODY_S = 300.0  # from the end of the headers to the end of the body

LARGE = 128 << 10
"""Bytes from which a thread is cheaper than the event loop."""
THREADS = 512
"""Most bodies in threads at once. The event loop moves any further ones, so that none waits for a stalled link."""

_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="body")  # they start on demand
_free = threading.Semaphore(THREADS)


class RequestLimits:
    """ASGI middleware that rejects a body of unknown or excessive length without reading it."""

    def __init__(self, app: ASGIApp, limit: int) -> None:
        self._app = app
        self._limit = limit

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        app = self._app
        if scope["type"] == "http" and (refused := self._refused(dict(scope["headers"]))):
            # Close the connection, or the server would still read the body.
            status, error = refused
            app = JSONResponse({"error": error, "kind": "malformed"}, status, headers={"connection": "close"})
        await app(scope, receive, send)

    def _refused(self, headers: dict[bytes, bytes]) -> tuple[int, str] | None:
        if b"transfer-encoding" in headers:
            return 411, "Content-Length is required; chunked encoding is not supported"
        length = headers.get(b"content-length", b"0")
        if len(length) > 18 or int(length) > self._limit:
            return 413, f"a request body may have at most {self._limit} bytes"
        return None


class TimeoutProtocol(H11Protocol):
    """uvicorn's HTTP protocol with deadlines for slow or silent clients."""

    headers_s, body_s = HEADERS_S, BODY_S

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._phase = ""
        self._timer: asyncio.TimerHandle | None = None
        self._enter("headers")

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        state = self.conn.their_state
        begun = state is h11.IDLE and bool(self.conn.trailing_data[0])
        self._enter("headers" if begun else "body" if state is h11.SEND_BODY else "")

    def connection_lost(self, exc: Exception | None) -> None:
        self._enter("")
        super().connection_lost(exc)

    def _enter(self, phase: str) -> None:
        if phase == self._phase:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._phase = phase
        self._timer = None
        if phase:
            seconds = self.headers_s if phase == "headers" else self.body_s
            self._timer = self.loop.call_later(seconds, self.transport.abort)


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

    async def _run(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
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


def server_of(app: ASGIApp, cert: str, key: str) -> uvicorn.Server:
    """Build the server of the hub or a worker, which limits requests and moves large bodies in threads."""
    limited = RequestLimits(app, CHUNK_LIMIT)
    return http_server(
        limited, keep_alive_s=90, shutdown_s=1, lifespan="auto", protocol=BodyProtocol, cert=cert, key=key
    )
