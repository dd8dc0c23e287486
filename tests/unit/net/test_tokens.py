"""The account's token, and the proofs that stand in for a token on the network."""

import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta

import httpx
import pytest

from tests.helpers.access import KEY
from tests.helpers.marks import believed, signed
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import WrongToken
from torchtitan_diloco.exchange.collectives import Unproven
from torchtitan_diloco.exchange.gloo.control_plane import ControlServer, PeerClient
from torchtitan_diloco.exchange.gloo.process_group import IslandGroupGloo
from torchtitan_diloco.exchange.gossip.remote import DirectMailbox
from torchtitan_diloco.net import tokens
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.http.client import CHALLENGE, PROOF, HubAuth, server_proof
from torchtitan_diloco.net.inbox import Status
from torchtitan_diloco.net.mark_ids import marks_to_show
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.net.tcp_store import serve_store
from torchtitan_diloco.net.tokens import OWNER, RunKey, TokenFile, account_digests, create_token, read_token
from torchtitan_diloco.outer.quorum import Member

OTHER = RunKey(b"of a colleague")
HUB = "http://127.0.0.1:1"


def test_all_who_make_a_token_at_once_get_the_same(tmp_path):
    path = tmp_path / "new/token"

    def make(_):
        create_token(path)
        return read_token(str(path))

    with ThreadPoolExecutor(16) as pool:
        assert len(set(pool.map(make, range(16)))) == 1
    assert list(path.parent.iterdir()) == [path]


def test_a_token_is_made_on_a_file_system_without_links(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    create_token(tmp_path / "token")
    assert read_token(str(tmp_path / "token"))


@pytest.fixture
def token(tmp_path, monkeypatch):
    """The empty file of an account's token."""
    monkeypatch.setenv(tokens.FOLDER_VARIABLE, str(tmp_path))
    path = tmp_path / tokens.FULL_TOKEN
    path.touch(0o600)
    return path


def test_a_token_that_another_process_is_writing_is_awaited(token, monkeypatch):
    monkeypatch.setattr(tokens, "WRITE_S", HANG_S)
    threading.Timer(0.1, token.write_text, ["a" * 16]).start()
    assert TokenFile("").token == "a" * 16


def test_a_token_may_have_a_byte_order_mark_and_a_carriage_return(token):
    token.write_text("a" * 16 + "\r\n", "utf-8-sig")
    assert TokenFile("").token == "a" * 16


@pytest.mark.parametrize("text, mode, remedy", [("", 0o600, "delete it"), ("a" * 16, 0o644, "chmod 600")])
def test_an_unusable_token_of_the_account_keeps_the_chain(token, monkeypatch, text, mode, remedy):
    monkeypatch.setattr(tokens, "WRITE_S", 0.0)
    token.write_text(text)
    token.chmod(mode)
    with pytest.raises(WrongToken, match=remedy):
        TokenFile("")


def test_a_hub_starts_although_the_reader_token_is_unusable(token):
    token.write_text("a" * 16)
    token.with_name(tokens.READER_TOKEN).write_text("short")
    assert list(account_digests()) == [OWNER]


def test_a_site_without_the_named_token_is_told_to_copy_it(tmp_path):
    with pytest.raises(WrongToken, match=f"scp -p HOST:FILE {tmp_path}/run.token"):
        RunKey.of(TransportConfig(token_file=str(tmp_path / "run.token")))


class Server:
    """Answers every request with 200, and proves that it holds ``key``."""

    def __init__(self, key):
        self.key = key
        self.tokens = []
        self.client = httpx.Client(
            transport=httpx.MockTransport(self._answer), auth=HubAuth(TokenFile(""), [HUB])
        )

    def _answer(self, request):
        if self.key is None:
            raise httpx.ConnectError("refused")
        if "authorization" in request.headers:
            self.tokens.append(request.headers["authorization"])
        return httpx.Response(
            200, headers={PROOF: server_proof(self.key, request.headers.get(CHALLENGE, ""))}
        )


def test_a_server_that_takes_over_the_hubs_port_does_not_get_the_token():
    server = Server(KEY.digest)
    server.client.get(f"{HUB}/status")
    server.key = None
    with pytest.raises(httpx.ConnectError):
        server.client.get(f"{HUB}/status")
    server.key = OTHER.digest
    with pytest.raises(httpx.TransportError, match="does not hold the token"):
        server.client.get(f"{HUB}/status")
    assert len(server.tokens) == 1


def test_a_server_that_takes_over_a_gossip_peers_port_gets_no_weights():
    methods = []

    def accept(request):
        methods.append(request.method)
        return httpx.Response(200)

    from tests.helpers.replicas import lighthouse  # this import skips without TorchFT

    with lighthouse() as address:
        config = LighthouseConfig(address=address)
        sender, peer = (
            DirectMailbox(
                IslandConfig(id=i), config, TransportConfig(), Status(i, "only"), "run", lambda: True
            )
            for i in range(2)
        )
        try:
            until(lambda: 0 in peer.statuses())
            sender.put(peer.status.member, 0, "weights", b"1")
            peer.close("left")
            with pytest.raises(Unreachable):
                sender.put(peer.status.member, 1, "weights", b"2")
            sender._clients[1] = httpx.Client(transport=httpx.MockTransport(accept))
            with pytest.raises(Unreachable, match="does not hold the run's token"):
                sender.put(peer.status.member, 2, "weights", b"3")
        finally:
            sender.close("left")
    assert set(methods) == {"GET"}


@pytest.mark.parametrize("key, incarnation", [(OTHER, "now"), (KEY, "earlier")])
def test_an_island_refuses_the_ticket_of_another_token_or_incarnation(key, incarnation):
    server = ControlServer("127.0.0.1", 0, KEY.ticket("run", Member(0, "now")), {}, print, lambda _: Future())
    try:
        with PeerClient(server.url, key.ticket("run", Member(0, incarnation)), HANG_S) as client:
            for ask in (client.state, client.settings, client.defaults, client.step):
                with pytest.raises(httpx.HTTPStatusError, match="403"):
                    ask()
    finally:
        server.close()


def test_no_gloo_group_forms_with_a_member_that_has_another_token():
    timeout = timedelta(seconds=HANG_S)
    _held, store = serve_store("127.0.0.1", 0, timeout)
    groups = [IslandGroupGloo("127.0.0.1", key, timeout) for key in (KEY, KEY, OTHER)]
    with ThreadPoolExecutor(3) as pool:
        calls = [pool.submit(group.configure, f"{store}/0", "", rank, 3) for rank, group in enumerate(groups)]
        assert [type(call.exception()) for call in calls] == [Unproven] * 3


def test_a_colleagues_marks_neither_count_nor_displace_those_of_the_run():
    mine = Mark(1, began=5, standing=100)
    replicas = [signed(mine), signed(Mark(1), key=OTHER)]
    assert [mark.standing for mark in marks_to_show(replicas, "run", None)] == [100]
    replicas.append(signed(Mark(0, began=9, replaces=8, standing=7), key=OTHER))
    assert believed(*replicas) == [mine]
    assert [mark.standing for mark in marks_to_show(replicas, "run", KEY)] == [100]
