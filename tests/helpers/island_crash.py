"""Simulate the abrupt death of in-process islands."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import Joined, Transport


def kill(transport: Transport) -> None:
    """Simulate a kill: stop heartbeats, reject messages and reset connections."""
    if isinstance(transport, HubTransport):
        transport._connection.closed.set()
        return
    assert isinstance(transport, GlooTransport)
    connection = transport._connection
    if connection.is_open:
        connection.membership._stop.set()
        connection.membership._kick.set()
    transport._left = transport._slots._stopped = True
    connection._pauses.stop()
    if server := getattr(transport._states, "server", None):
        server.close()


@contextmanager
def killed_in_the_end() -> Iterator[None]:
    """On exit, even after a failure, kill every island that joined, so that its heartbeats do not leak into later tests."""
    joined: list[Transport] = []
    with pytest.MonkeyPatch.context() as patch:
        for kind in (GlooTransport, HubTransport):

            def join(self: Transport, *words: Any, original: Any = kind.join) -> Joined:
                joined.append(self)
                return original(self, *words)

            patch.setattr(kind, "join", join)
        yield
    for transport in joined:
        kill(transport)
