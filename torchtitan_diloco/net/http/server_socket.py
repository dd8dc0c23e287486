"""A server's connection, which the event loop serves but can lend to a thread for the length of a body.

asyncio's own TLS decrypts on the event loop, through buffers that no thread may touch. Here the socket does the TLS itself,
so asyncio sees a plain connection, and a thread can encrypt a body straight from a tensor.
"""

import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakValueDictionary

RECORD = 16 << 10
"""Most bytes in a TLS record."""
RECORDS = 4
"""Most records that the event loop decrypts before it turns to other connections."""
PIECE = 256 << 10
"""Bytes that a thread receives before it passes them on, while they are in the CPU cache."""

_open: WeakValueDictionary[int, "ServerSocket"] = WeakValueDictionary()


def server_socket(descriptor: int) -> "ServerSocket | None":
    """Find an open connection by its file descriptor, which is all that asyncio reveals."""
    return _open.get(descriptor)


class ServerSocket:
    """An accepted socket, with TLS if ``context`` is given. The handshake takes place in the first calls of ``recv``."""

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
        self._lock, self._is_lent, self._is_closed = threading.Lock(), False, False
        _open[self._link.fileno()] = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    # ---- for the event loop ----------------------------------------------------------------------------------------

    def recv(self, size: int) -> bytes:
        """Read whole records, because the selector would not report the rest of one. Raises BlockingIOError."""
        if not self.is_encrypted:
            return self._link.recv(size)
        records: list[bytes] = []
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while len(records) < max(1, min(RECORDS, size // RECORD)) and (not records or records[-1]):
                records.append(self._link.recv(RECORD))
        if not records:
            raise BlockingIOError
        return b"".join(records)

    def send(self, data: Any) -> int:
        """Send what the connection accepts. The next call must begin with the rest. Raises BlockingIOError."""
        if not self.is_encrypted:
            return self._link.send(data)
        sent = 0
        # asyncio resizes its buffer afterwards, which no view may outlast.
        with memoryview(data) as view, suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while sent < len(view):
                with view[sent:] as rest:
                    sent += self._link.send(rest)
        if not sent and len(data):
            raise BlockingIOError
        return sent

    def sendmsg(self, buffers: Iterable[Any]) -> int:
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
                with suppress(OSError):
                    socket.socket.shutdown(self._link, socket.SHUT_RDWR)
                return
            _open.pop(self._link.fileno(), None)
            if isinstance(self._link, ssl.SSLSocket):
                with suppress(OSError, ValueError):
                    self._link.unwrap()  # sends the closing alert, and does not wait for the peer's
            self._link.close()

    # ---- for a thread, while the event loop neither reads nor writes -----------------------------------------------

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
            yield
        finally:
            with self._lock:
                self._link.setblocking(False)
                self._is_lent, is_closed = False, bool(self._is_closed)
            if is_closed:
                self.close()
