"""Islands of the test's own process that end without a word."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import Joined, Transport


def kill(transport: Transport) -> None:
    """What the others see of a kill: no more heartbeats, messages refused, connections reset."""
    if isinstance(transport, HubTransport):
        transport._left.set()
        return
    assert isinstance(transport, GlooTransport)
    if transport._members is not None:
        transport._members._stop.set()
        transport._members._kick.set()
    transport._left = True
    transport._pulse.stop()
    if transport._server is not None:
        transport._server.close()


@contextmanager
def killed_in_the_end() -> Iterator[None]:
    """Every island that joins a run meanwhile, also where a test has failed: it would go on beating beside the next ones."""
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
