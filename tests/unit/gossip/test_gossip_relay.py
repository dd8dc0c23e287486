"""The relay's limits and access control."""

from contextlib import ExitStack

import pytest

from tests.helpers.certificates import make_certificates
from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.gossip.remote import RelayMailbox
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.inbox import Address, Inbox, Status
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.outer.quorum import Member

A, B = Member(0, "a"), Member(1, "a")


def test_the_quota_is_per_sender_and_expiry_frees_it():
    now = [0.0]
    inbox, data = Inbox(quota=10_000, expiry_s=60, now=lambda: now[0]), bytes(6000)
    for address in (Address(A, B, 0, "x"), Address(A, B, 0, "x"), Address(B, A, 0, "x")):
        inbox.put(address, data)
    with pytest.raises(Busy, match="relay_quota_mb"):
        inbox.put(Address(A, B, 0, "y"), data)
    now[0] = 61
    inbox.announce(Status(0, "a"))
    inbox.put(Address(A, B, 0, "y"), data)
    assert inbox.get(Address(A, B, 0, "x")) is None


@pytest.mark.parametrize("reader", [Status(1, "a", turn=1), Status(1, "a", "left"), Status(1, "b")])
def test_a_message_that_cannot_be_read_any_more_is_deleted(reader):
    inbox = Inbox()
    inbox.put(Address(A, B, 0, "x"), b"x")
    inbox.announce(reader)
    assert inbox.get(Address(A, B, 0, "x")) is None


def test_a_second_incarnation_replaces_only_a_silent_one():
    now = [0.0]
    inbox = Inbox(heartbeat_timeout_s=5, now=lambda: now[0])
    for now[0], name, listed in [(0, "a", "a"), (4, "b", "a"), (6, "b", "b")]:
        inbox.announce(Status(0, name))
        assert inbox.statuses()[0].incarnation == listed


@pytest.mark.slow
def test_the_relay_uses_tls_and_tokens(tmp_path):
    authority, cert, key = make_certificates(tmp_path, "127.0.0.1")
    access, inbox = Access({f"island-{i}": digest(str(i) * 32) for i in range(3)}), Inbox()
    hub = HubServer(
        "127.0.0.1", 0, "run", Timeouts(60, 60, 60), access=access, cert=cert, key=key, relay=inbox
    )
    with ExitStack() as stack:
        stack.callback(hub.in_thread().join)
        stack.callback(hub.stop)

        def connect(island, token):
            file = tmp_path / f"token-{token}"
            file.touch(0o600)
            file.write_text(str(token) * 32)
            transport = TransportConfig(kind="hub", urls=[hub.url], ca_file=authority, token_file=str(file))
            mailbox = RelayMailbox(
                LighthouseConfig(heartbeat_timeout_s=60), transport, Status(island, "a"), "run", lambda: True
            )
            stack.callback(mailbox.close, "left")
            return mailbox

        connect(0, token=0).put(B, 0, "x", b"values")
        assert connect(2, token=2).poll(A, 0, "x", 0) is None
        with pytest.raises(RequestError, match="token of island-2"):
            connect(1, token=2).poll(A, 0, "x", 0)
        reader = connect(1, token=1)
        assert reader.poll(A, 0, "x", 0) == b"values"
        assert reader.poll(A, 0, "y", 0) is None and inbox.get(Address(A, B, 0, "x")) is None
