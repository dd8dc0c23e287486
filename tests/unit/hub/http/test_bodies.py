"""Large bodies move in threads, over real sockets with and without TLS."""

import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
import xxhash
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.routing import Route

from tests.helpers.certificates import make_certificates
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.hub.http import bodies
from torchtitan_diloco.hub.http.bodies import TimeoutProtocol, server_of
from torchtitan_diloco.hub.http.routes import serve_chunk
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.body import CHUNK_LIMIT, take_chunk
from torchtitan_diloco.net.http.server import ListeningSocket, ServerSocket
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.net.receive_buffer import Upload

DATA = os.urandom(CHUNK_LIMIT)  # more than the sockets' buffers hold
SIZE = (1 << 20) + 77
PING = b"GET /ping HTTP/1.1\r\nhost: hub\r\n\r\n"


def put(size=SIZE, more="", body=DATA):
    checksum = xxhash.xxh3_64_hexdigest(body[:size])
    head = f"PUT /?offset=0 HTTP/1.1\r\nhost: hub\r\ncontent-length: {size}\r\nx-diloco-xxh3: {checksum}\r\n"
    return f"{head}{more}\r\n".encode()


def get(size=SIZE):
    return f"GET /?offset=0&size={size} HTTP/1.1\r\nhost: hub\r\n\r\n".encode()


def response(reader):
    status, length = int(reader.readline().split()[1]), 0
    while (line := reader.readline()) != b"\r\n":
        length = int(line.split()[1]) if line.lower().startswith(b"content-length") else length
    return status, reader.read(length)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("certificates"), "127.0.0.1")


@pytest.fixture(params=["https", "http"])
def hub(request, certificates, monkeypatch):
    """A server with one upload. ``moving`` lists the bodies that are in a thread, and ``moved`` those that have been."""
    hub = SimpleNamespace(upload=Upload(len(DATA)), moving=[], moved=[])
    held, free = torch.frombuffer(bytearray(DATA), dtype=torch.uint8), bodies._free

    async def chunk(request):
        if request.method == "GET":
            return await serve_chunk(request, held)
        try:
            await take_chunk(request, lambda: hub.upload)
        except (RequestError, ClientDisconnect) as error:
            return PlainTextResponse(str(error), 400)
        return JSONResponse({})

    def watch(name):
        move = getattr(ServerSocket, name)

        def watched(*arguments):
            hub.moving.append(name)
            try:
                move(*arguments)
            finally:
                hub.moved.append(name)
                hub.moving.remove(name)

        monkeypatch.setattr(ServerSocket, name, watched)

    def connect():
        link = socket.create_connection(listening.getsockname(), HANG_S)
        if is_tls:
            link = client_context(certificates[0]).wrap_socket(link, server_hostname="127.0.0.1")
        return stack.enter_context(link), stack.enter_context(link.makefile("rb"))

    def stop():
        server.should_exit = True
        thread.join(HANG_S)
        listening.hang_up()
        assert not thread.is_alive()

    watch("receive_body"), watch("send_body")
    is_tls = request.param == "https"
    ping = lambda request: PlainTextResponse(request.url.scheme)
    app = Starlette(routes=[Route("/", chunk, methods=["GET", "PUT"]), Route("/ping", ping)])
    server = server_of(app, *(certificates[1:] if is_tls else ("", "")))
    with ExitStack() as stack:
        listening = stack.enter_context(ListeningSocket(socket.create_server(("127.0.0.1", 0))))
        (thread := threading.Thread(target=server.run, args=([listening],), daemon=True)).start()
        stack.callback(stop)
        hub.connect, hub.stop, hub.pong = connect, stop, (200, request.param.encode())
        yield hub
    until(lambda: not hub.moving and free._value == bodies.THREADS)


def received(hub, size=SIZE):
    return hub.upload.missing()[0][0] == size and hub.upload.room(0, size) == DATA[:size]


@pytest.mark.parametrize("threads", [True, False], ids=["in threads", "none is free"])
def test_one_connection_carries_uploads_downloads_and_messages(hub, threads, monkeypatch):
    if not threads:
        monkeypatch.setattr(bodies, "_free", threading.Semaphore(0))
    link, reader = hub.connect()
    for _ in range(2):
        link.sendall(put() + DATA[:SIZE])
        assert response(reader) == (200, b"{}") and received(hub)
        link.sendall(get(len(DATA)))
        assert response(reader) == (200, DATA)
        link.sendall(PING)
        assert response(reader) == hub.pong
    assert hub.moved == 2 * threads * ["receive_body", "send_body"]


def test_requests_that_follow_without_a_pause_are_answered_in_order(hub):
    link, reader = hub.connect()
    link.sendall(
        put() + DATA[:SIZE] + get() + PING
    )  # one TLS record holds the end of the body and what follows
    assert [response(reader) for _ in range(3)] == [(200, b"{}"), (200, DATA[:SIZE]), hub.pong]


def test_a_client_can_wait_for_100_continue_and_ask_to_close(hub):
    link, reader = hub.connect()
    link.sendall(put(more="expect: 100-continue\r\n"))
    assert response(reader)[0] == 100
    link.sendall(DATA[:SIZE])
    assert response(reader)[0] == 200 and received(hub)
    link.sendall(put(more="connection: close\r\n") + DATA[:SIZE])
    assert response(reader)[0] == 200 and reader.read() == b""


def test_a_damaged_or_cut_off_chunk_is_not_counted(hub):
    link, reader = hub.connect()
    link.sendall(put() + DATA[1 : SIZE + 1])
    assert response(reader) == (400, b"the chunk at 0 does not match its checksum")
    link.sendall(put() + DATA[: SIZE // 2])
    until(lambda: hub.moving)
    reader.close(), link.close()
    until(lambda: not hub.moving)
    assert hub.upload.missing() == [(0, len(DATA))]


def test_a_stalled_copy_neither_delays_nor_overwrites_the_chunk(hub):
    (stalled, late), (unread, _), (link, reader) = hub.connect(), hub.connect(), hub.connect()
    stalled.sendall(put(body=bytes(SIZE)) + bytes(SIZE // 2))
    unread.sendall(get(len(DATA)))
    until(lambda: len(hub.moving) == 2)
    link.sendall(PING)
    assert response(reader) == hub.pong
    link.sendall(put() + DATA[:SIZE])
    assert response(reader)[0] == 200
    stalled.sendall(bytes(SIZE - SIZE // 2))
    assert response(late)[0] == 400 and received(hub)


def test_a_reset_connection_does_not_fail_the_next_transfer_of_its_thread(hub, monkeypatch):
    with ThreadPoolExecutor(1) as thread:
        monkeypatch.setattr(bodies, "_threads", thread)
        link, reader = hub.connect()
        link.sendall(get(len(DATA)))
        until(lambda: hub.moving)
        reader.close()
        link.close()  # with unread data, which resets the connection
        until(lambda: hub.moved)
        link, reader = hub.connect()
        link.sendall(get(len(DATA)))
        time.sleep(0.2)  # the thread has to wait for this client
        assert response(reader) == (200, DATA)


@pytest.mark.sample(3)
@pytest.mark.parametrize("ending", ["timeout", "shutdown"])
def test_stalled_transfers_give_their_threads_back(hub, ending, monkeypatch):
    if ending == "timeout":
        monkeypatch.setattr(TimeoutProtocol, "body_s", 0.2)
    hub.connect()[0].sendall(put() + DATA[: SIZE // 2])
    hub.connect()[0].sendall(get(len(DATA)))
    if ending == "shutdown":
        until(lambda: len(hub.moving) == 2)
        hub.stop()
    until(lambda: len(hub.moved) == 2)
    assert hub.upload.missing() == [(0, len(DATA))]
