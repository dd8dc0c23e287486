"""A TCP relay on loopback that limits the rate in each direction, over all of its connections."""

import socket
from contextlib import suppress

from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.util.runtime import in_background

CHUNK = 1 << 20


class Relay:
    """Forwards ``port`` to the port ``target``. It is unlimited until ``limit`` is called."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.limit(0.0)
        in_background(self._accept)

    def limit(self, bytes_per_s: float) -> None:
        self._buckets = [TokenBucket(bytes_per_s, burst_s=0.005) for _ in ("up", "down")]

    def _accept(self) -> None:
        while True:
            near, _ = self._listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", self._target))
            except OSError:  # the hub has yet to start
                near.close()
                continue
            for direction, (source, target) in enumerate([(near, far), (far, near)]):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                in_background(self._pass_on, source, target, direction)

    def _pass_on(self, source: socket.socket, target: socket.socket, direction: int) -> None:
        buffer = memoryview(bytearray(CHUNK))
        with suppress(OSError):
            while count := source.recv_into(buffer):
                self._buckets[direction].take(count)
                target.sendall(buffer[:count])
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)
