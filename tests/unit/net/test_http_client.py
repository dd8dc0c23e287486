"""HTTP clients: payload transfers on slow and broken connections, and no effect on other users of httpx."""

import re
import socket
import ssl
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.helpers.garbage_collector import gc_disabled
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.net.http import client as http_client

BODY = 16 << 20  # bytes, several times what the kernel takes at once


class SlowServer:
    """Reads bodies at some 200 MB/s at most, and answers."""

    def __init__(self) -> None:
        self._door = socket.create_server(("127.0.0.1", 0))
        self._door.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.url = f"http://127.0.0.1:{self._door.getsockname()[1]}"
        self.connections = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                link, _ = self._door.accept()
            except OSError:
                return
            self.connections += 1
            threading.Thread(target=self._serve, args=(link,), daemon=True).start()

    def _serve(self, link: socket.socket) -> None:
        with link:
            while head := link.recv(1 << 16):
                while b"\r\n\r\n" not in head:
                    head += link.recv(1 << 16)
                head, _, begun = head.partition(b"\r\n\r\n")
                left = int(head.lower().partition(b"content-length: ")[2].split()[0]) - len(begun)
                while left > 0:
                    time.sleep(0.002)
                    left -= len(link.recv(400 << 10))
                link.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")

    def close(self) -> None:
        self._door.close()


@pytest.fixture
def server() -> Iterator[SlowServer]:
    found = SlowServer()
    yield found
    found.close()


def client(connect_s: float) -> httpx.Client:
    transport = http_client.DirectTransport(ssl.create_default_context(), 2)
    return httpx.Client(transport=transport, timeout=httpx.Timeout(30, connect=connect_s))


def test_to_send_may_take_longer_than_to_connect(server: SlowServer) -> None:
    with client(connect_s=0.05) as sender:
        began = time.monotonic()
        assert sender.put(server.url, content=bytes(BODY)).text == "ok"
        assert time.monotonic() - began > 0.05


def test_connections_that_were_idle_for_long_are_not_used_again(
    server: SlowServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with client(connect_s=5.0) as sender:
        for _ in range(2):
            sender.put(server.url, content=b"x")
        assert server.connections == 1
        monkeypatch.setattr(http_client, "KEPT_S", 0.0)
        sender.put(server.url, content=b"x")
        assert server.connections == 2


@contextmanager
def replying(*replies: bytes) -> Iterator[tuple[str, threading.Semaphore]]:
    """Send one reply per connection after the first bytes of a request, close it, and release the semaphore."""
    closed = threading.Semaphore(0)

    def serve() -> None:
        for reply in replies:
            with listener.accept()[0] as connection:
                connection.recv(1 << 16)
                connection.sendall(reply)
            closed.release()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", closed


OK = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndata"


def test_a_connection_that_the_server_closed_is_replaced() -> None:
    with replying(OK, OK) as (url, closed), client(5.0) as receiver:
        for _ in range(2):
            room = memoryview(bytearray(4))
            assert http_client.FILLED in receiver.get(url, extensions={http_client.ROOM: room}).extensions
            assert room == b"data" and closed.acquire(timeout=HANG_S)


def test_a_truncated_payload_is_an_error() -> None:
    with (
        replying(OK[:-1]) as (url, _),
        client(5.0) as receiver,
        pytest.raises(httpx.TransportError, match="3 of 4"),
    ):
        receiver.get(url, extensions={http_client.ROOM: memoryview(bytearray(4))})


def test_a_rejection_arrives_although_the_server_did_not_read_the_body() -> None:
    with replying(OK.replace(b"200 OK", b"413 Too Large")) as (url, _), client(5.0) as sender:
        assert sender.put(url, content=bytes(BODY)).status_code == 413


def test_a_silent_server_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, client(5.0) as receiver:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(httpx.TransportError, match="timed out"):
            receiver.get(url, timeout=httpx.Timeout(5.0, read=0.05))


@gc_disabled()
def test_only_payload_connections_read_larger_pieces_and_they_are_freed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes, recv = [], socket.socket.recv
    monkeypatch.setattr(socket.socket, "recv", lambda self, size: (sizes.append(size), recv(self, size))[1])
    size = 1 << 20
    reply = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n" % size + bytes(size)
    with replying(reply, reply) as (url, _), http_client.direct_client() as receiver:
        assert len(receiver.get(url).content) == size and http_client.READ not in sizes
        response = receiver.get(url, extensions={http_client.ROOM: memoryview(bytearray(size))})
        assert len(response.content) == size and http_client.READ in sizes
        stream = weakref.ref(response.extensions["network_stream"])
    del response
    assert stream() is None


def test_importing_the_clients_patches_no_library() -> None:
    code = """
import http.client, httpcore, httpx
modules = http.client, httpcore, httpx
owners = [*modules, *(value for module in modules for value in vars(module).values() if isinstance(value, type))]
before = [dict(vars(owner)) for owner in owners]
import torchtitan_diloco.net.http.client
changed = [(owner, name) for owner, old in zip(owners, before) for name in old if vars(owner)[name] is not old[name]]
assert not changed, changed
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_no_other_module_creates_a_client() -> None:
    own = Path(http_client.__file__)
    creates = re.compile(
        r"httpx\.(Client|AsyncClient|get|post|put|request|stream)\(|AcyclicClient|urlopen"
        r"|(import|from) (http\.client|httpcore|urllib3|requests)\b"
    )
    sources = {path: path.read_text() for path in own.parents[2].rglob("*.py")}
    # A client with an ASGI transport calls the server in its own process.
    assert [
        path for path, text in sources.items() if creates.search(text) and "ASGITransport" not in text
    ] == [own]
