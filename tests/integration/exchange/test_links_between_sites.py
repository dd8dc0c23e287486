"""Connections between sites stay alive while they are idle, and gloo's use one address family."""

import os
import socket
import struct
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial

import httpx
import pytest
import torch
import torch.distributed as dist

from tests.helpers.access import KEY
from tests.integration.exchange.test_gloo_data_plane import PATIENCE_S, Ends, contents
from tests.integration.exchange.test_gloo_transport import together
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.exchange.gloo.control_plane import ControlServer
from torchtitan_diloco.exchange.gloo.data_plane import GlooDataPlane
from torchtitan_diloco.exchange.gloo.process_group import group_on
from torchtitan_diloco.net.http.client import AcyclicClient, DirectTransport, direct_client
from torchtitan_diloco.util import network
from torchtitan_diloco.workflows.check.preflight.gloo import _other_families

SIZES = [[0, 5], [5, 0]]
LAST_ACK_RECEIVED = 56
"""The offset of ``tcpi_last_ack_recv`` in Linux' ``struct tcp_info``. It counts milliseconds."""


def silences_s() -> dict[frozenset, float]:
    """Return the time since the last acknowledgement in either direction, by the ports of this process's connections."""
    found: dict[frozenset, float] = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            if os.readlink(f"/dev/fd/{descriptor}").startswith("socket:"):
                with socket.socket(fileno=os.dup(descriptor)) as held:
                    info = held.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
                    ends = frozenset((held.getsockname()[1], held.getpeername()[1]))
                    seconds = struct.unpack_from("I", info, LAST_ACK_RECEIVED)[0] / 1000
                    found[ends] = min(seconds, found.get(ends, seconds))
    return found


@contextmanager
def never_silent(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Require that a firewall would see packets on each connection that is opened in this context, and then left idle."""
    monkeypatch.setattr(network, "KEEP_ALIVE_IDLE_S", 1)
    before = silences_s()
    yield
    time.sleep(3.5)
    new = {ends: seconds for ends, seconds in silences_s().items() if ends not in before}
    assert new and max(new.values()) < 2.5, new


def test_the_connections_of_a_sync_are_never_silent(monkeypatch):
    with never_silent(monkeypatch):
        ends = Ends(2, streams=2)
        together(*ends.calls(0, 0, SIZES))


def test_the_connections_of_method_sync_are_never_silent(monkeypatch):
    store = dist.HashStore()
    with never_silent(monkeypatch):
        join = partial(group_on, "127.0.0.1", store, size=2, timeout=timedelta(seconds=PATIENCE_S))
        groups = together(partial(join, 0), partial(join, 1))
    assert [group.size() for group in groups] == [2, 2]


def test_a_server_keeps_the_connection_of_any_client_alive(monkeypatch):
    with never_silent(monkeypatch):
        server = ControlServer("127.0.0.1", 0, "run", {}, lambda *_: None, lambda member: Future())
        client = httpx.Client(trust_env=False, limits=httpx.Limits(keepalive_expiry=60))
        client.get(f"{server.url}/step")
    client.close()
    server.close()


@pytest.mark.parametrize("route", ["direct", "payload", "proxy"])
def test_a_client_keeps_its_connection_alive_while_it_waits_for_an_answer(monkeypatch, route):
    """A proxy sends no probes, and does not pass on those of the server."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        client = {
            "direct": direct_client,
            "payload": partial(AcyclicClient, transport=DirectTransport(None, 1), trust_env=False),
            "proxy": partial(direct_client, proxy=url),
        }[route]()

        def watch() -> None:
            with never_silent(monkeypatch):
                started.set_result(None)
                link, _ = silent.accept()
            link.close()

        def request() -> None:
            started.result()
            with client, pytest.raises(httpx.TransportError):
                client.get(url.replace("http:", "https:") if route == "proxy" else url, timeout=30)

        started: Future[None] = Future()
        together(watch, request)


@pytest.mark.parametrize("hosts", [("127.0.0.1", "::1"), ("::1", "127.0.0.1")])
def test_islands_that_advertise_different_families_exchange_their_parts(hosts):
    ends = Ends(2)
    ends.ends = [
        GlooDataPlane(
            host, PATIENCE_S, 0.0, traffic, key=KEY, store_of=lambda member: ends.ends[member.island].address
        )
        for host, traffic in zip(hosts, ends.traffic, strict=True)
    ]
    first, second = together(*ends.calls(0, 0, SIZES))
    assert torch.equal(first[1], contents(1, 0, 0, 5)) and torch.equal(second[0], contents(0, 1, 0, 5))


@pytest.mark.parametrize(
    "method, peer, outcomes",
    [
        ("diloco", "127.0.0.2", []),
        ("diloco", "no-such-interface0.invalid", []),
        ("diloco", "::1", ["warn"]),
        ("diloco", "fe80::1", ["fail"]),  # without an interface, it has no route
        ("sync", "::1", ["fail"]),
    ],
)
def test_preflight_says_why_two_families_do_not_connect(method, peer, outcomes):
    config = RunConfig()
    config.semi_sync.method = method
    rows = list(_other_families(config, "127.0.0.1", [IslandConfig(id=1, advertise=peer)]))
    assert [row.outcome for row in rows] == outcomes and all("IPv6" in row.seen for row in rows)
