"""Cut links between in-process islands: gloo's sockets, and a proxy in front of the control plane."""

import contextlib
import math
import socket
import threading

from torchtitan_diloco.exchange.gloo.data_plane import GlooDataPlane


def cut_gloo(bulk: GlooDataPlane, at_most: float = math.inf) -> int:
    """Shut down the connections of running attempts.

    Stops after ``at_most`` and returns the number shut down.
    """
    count = 0

    def cut(held: socket.socket) -> None:
        nonlocal count
        if count < at_most:
            held.shutdown(socket.SHUT_RDWR)
            count += 1

    for groups in list(bulk._under_way.values()):
        for group in groups:
            group.links.each(cut)
    return count


class Proxy:
    """Forwards TCP connections to a local port. Once cut, it closes existing and new connections."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._down = threading.Event()
        self._open: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self, seconds: float) -> None:
        self._down.set()
        for end in self._open:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        self._open.clear()
        timer = threading.Timer(seconds, self._down.clear)
        timer.daemon = True
        timer.start()

    def _accept(self) -> None:
        while True:
            near, _ = self._listener.accept()
            if self._down.is_set():
                near.close()
                continue
            far = socket.create_connection(("127.0.0.1", self._target))
            self._open += [near, far]
            for source, sink in ((near, far), (far, near)):
                threading.Thread(target=self._pump, args=(source, sink), daemon=True).start()

    @staticmethod
    def _pump(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
