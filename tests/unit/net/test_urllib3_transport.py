"""Payload transfers over urllib3: timeouts on slow links and connection reuse."""

import socket
import ssl
import threading
import time
from collections.abc import Iterator

import httpx
import pytest

from torchtitan_diloco.net import urllib3_transport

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
    transport = urllib3_transport.DirectTransport(ssl.create_default_context(), 2)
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
        monkeypatch.setattr(urllib3_transport, "KEPT_S", 0.0)
        sender.put(server.url, content=b"x")
        assert server.connections == 2
