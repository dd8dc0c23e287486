"""Ports that simulate firewalls by dropping packets, or by accepting connections without responding."""

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def dropping(host: str = "127.0.0.1") -> Iterator[int]:
    """A port that silently drops packets, as the kernel does when the listen backlog is full."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((host, 0))
        listener.listen(0)
        port = listener.getsockname()[1]
        for _ in range(4):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                filler.connect((host, port))
        yield port


@contextlib.contextmanager
def silent(host: str = "127.0.0.1") -> Iterator[int]:
    """A port where the kernel accepts connections but nothing responds."""
    with socket.create_server((host, 0), backlog=50) as listener:
        yield listener.getsockname()[1]


def closed(host: str = "127.0.0.1") -> int:
    """A port at which nothing listens."""
    with socket.create_server((host, 0)) as listener:
        return int(listener.getsockname()[1])
