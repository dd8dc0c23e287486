"""A session's heartbeats."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.exchange.hub_client.connection import Connection
from torchtitan_diloco.exchange.hub_client.session import Session
from torchtitan_diloco.net.chunks import Unreachable


def test_a_foreign_reply_to_a_heartbeat_counts_as_an_outage():
    connection, replies = Connection(0, "", 1.0), iter([{"login": "required"}, {"member": True}])
    connection.link = SimpleNamespace(beat=lambda body: next(replies))
    session = Session(connection, 1.0, False, lambda: True)
    session.published = SimpleNamespace(slot=0)
    with pytest.raises(Unreachable, match="not the hub's"):
        session.heartbeat()
    assert session.heartbeat().member
