"""A webhook on loopback that records what it receives."""

import json
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.helpers.timeouts import HANG_S, until

SECRET = "T000-B000-secret"


class Webhook(ThreadingHTTPServer):
    """Answers with ``status`` while ``answering`` is set. ``file`` holds its URL, and ``bodies`` what it has accepted."""

    def __init__(self, file):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.file, self.status, self.requests, self.bodies = file, 200, 0, []
        self.path = f"/hooks/{SECRET}"
        self.answering = threading.Event()
        self.answering.set()
        file.touch(0o600)
        file.write_text(f"http://127.0.0.1:{self.server_port}{self.path}\n")

    def events(self, count=0):
        """Wait for at least ``count`` messages, and return the event and the kind of each."""
        until(lambda: len(self.bodies) >= count, f"{count} messages")
        return [(body["event"], body["kind"]) for body in self.bodies]


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        """Count a ping."""
        assert self.path == f"/hooks/{SECRET}"
        status = self.server.status
        self.server.requests += 1
        with suppress(ConnectionError):
            self.send_response(status)
            self.end_headers()

    def do_POST(self):
        body, hook = json.loads(self.rfile.read(int(self.headers["content-length"]))), self.server
        assert self.path == hook.path and self.headers["content-type"] == "application/json"
        status = hook.status
        hook.requests += 1
        hook.answering.wait(HANG_S)
        if status in (200, 202):
            hook.bodies.append(body)
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("location", self.path)
            self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def webhook(file):
    with Webhook(file) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.answering.set()
            server.shutdown()
