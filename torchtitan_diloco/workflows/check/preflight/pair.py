"""Handshake between two preflights, standing in for the gloo transport's sockets.

An island receives peer messages on ``island.port``, and serves the rendezvous store and the gloo pairs on two ephemeral
ports. Each test connection exchanges a line in both directions, because a middlebox may accept a connection without
forwarding it.
"""

import contextlib
import json
import socket
import threading
import time
from typing import Any

from torchtitan_diloco.util.listening import bind
from torchtitan_diloco.util.runtime import report_only, start_thread
from torchtitan_diloco.workflows.check.preflight.connections import ANSWER_S, Place, connect, ephemeral

PURPOSES = ("messages", "store", "gloo pair")
LINE_LIMIT = 4096  # bytes
HEARD_WITHIN_S = 1.0


class UnexpectedPeer(Exception):
    """The peer is not a preflight of this run."""


class ProbeListener:
    """Listen on behalf of an island. ``heard`` records, by purpose, the ports that each peer has reached."""

    def __init__(self, host: str, port: int, run: str, island: int) -> None:
        """Raises UserError naming the setting when it cannot listen there."""
        self._run, self._island = run, island
        self.heard: dict[int, set[str]] = {}
        self.news = threading.Condition()
        self.dials_until = 0.0
        """Monotonic time at which this side stops connecting to peers; the handshake reports it."""
        self._expected: set[int] = set()
        self._closed = False
        self._sockets = {purpose: bind(host, port if purpose == "messages" else 0) for purpose in PURPOSES}
        self.ports = {purpose: sock.getsockname()[1] for purpose, sock in self._sockets.items()}
        for purpose, sock in self._sockets.items():
            start_thread("accept", self._accept, purpose, sock, on_failure=report_only)

    def close(self) -> None:
        self._closed = True
        for sock in self._sockets.values():
            with contextlib.suppress(OSError):  # wakes the thread that accepts
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def missing(self, island: int) -> list[str]:
        """List, by purpose, the ports that the island has not reached."""
        return [purpose for purpose in PURPOSES if purpose not in self.heard.get(island, ())]

    def goes_on(self, island: int, dials_for_s: object) -> None:
        """Expect connections from the island if it will keep trying for long enough."""
        if isinstance(dials_for_s, int | float) and dials_for_s > HEARD_WITHIN_S:
            self._expected.add(island)

    def expects(self, island: int) -> bool:
        return island in self._expected

    def _accept(self, purpose: str, listener: socket.socket) -> None:
        while not self._closed:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            start_thread("answer", self._answer, purpose, sock, on_failure=report_only)

    def _answer(self, purpose: str, sock: socket.socket) -> None:
        sock.settimeout(ANSWER_S)
        with sock, contextlib.suppress(OSError, UnexpectedPeer):
            reply = _read(sock)
            _write(
                sock,
                {
                    "run": self._run,
                    "island": self._island,
                    "ports": self.ports,
                    "range": ephemeral(),
                    "dials_for_s": max(0.0, self.dials_until - time.monotonic()),
                },
            )
            if reply["run"] == self._run:
                with self.news:
                    self.heard.setdefault(reply["island"], set()).add(purpose)
                    self.news.notify_all()


def greet(place: Place, run: str, island: int, until: float) -> dict[str, Any]:
    """Handshake with the preflight at ``place`` and return its reply. Raises OSError or UnexpectedPeer."""
    with connect(place, until) as sock:
        _write(sock, {"run": run, "island": island})
        reply = _read(sock)
    if reply["run"] != run:
        raise UnexpectedPeer(f"a preflight of run {reply['run']} answers, not of {run} (job.name)")
    return reply


def _write(sock: socket.socket, value: dict[str, Any]) -> None:
    sock.sendall(
        json.dumps(value).encode() + b"\n\r\n"
    )  # a running island rejects this as a malformed request


def _read(sock: socket.socket) -> dict[str, Any]:
    line = b""
    while not line.endswith(b"\n") and len(line) < LINE_LIMIT:
        piece = sock.recv(1)
        if not piece:
            raise UnexpectedPeer("the peer closed the connection without responding")
        line += piece
    if line.startswith(b"HTTP/"):
        raise UnexpectedPeer("an island is running there already, or another web server")
    try:
        reply = json.loads(line)
        if not (isinstance(reply["run"], str) and isinstance(reply["island"], int)):
            raise ValueError
    except (ValueError, KeyError, TypeError):
        raise UnexpectedPeer("something other than a preflight answers there") from None
    return dict(reply)
