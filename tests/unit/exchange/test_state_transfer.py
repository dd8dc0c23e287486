"""Joins over loopback: timeouts, stop requests, and memory without the garbage collector."""

import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import torch
from starlette.responses import Response

from harness.hub_islands import RUN, HubIsland
from tests.helpers.garbage_collector import gc_disabled
from tests.integration.exchange.conftest import serve
from tests.integration.exchange.test_gloo_transport import Gateway, leave, together
from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange import deadline
from torchtitan_diloco.exchange import heal as taking
from torchtitan_diloco.exchange.gloo import control_plane, rendezvous
from torchtitan_diloco.exchange.hub_client import connection, http, session
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http import routes
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net import chunks
from torchtitan_diloco.net.http.body import chunk_of
from torchtitan_diloco.net.http.client import AcyclicClient
from torchtitan_diloco.net.receive_buffer import Upload


class Download:
    """A joiner that downloads 8 chunks, with a timeout of 50 s. Each request takes 20 s of simulated time."""

    island: Any
    join: Callable[[], Any]

    def __init__(self) -> None:
        self.requests = 0
        self.fault: Callable[[int], Response | None] = lambda number: None

    def serve(self, request: Any, data: torch.Tensor) -> Response:
        self.requests += 1
        return self.fault(self.requests) or chunk_of(request, data)

    def monotonic(self) -> float:
        return time.monotonic() + 20.0 * self.requests


@pytest.fixture
def lighthouse() -> Iterator[LighthouseConfig]:
    yield from serve(8.0, 8.0)


@pytest.fixture(params=["hub-direct", "hub-httpcore", pytest.param("gloo", marks=pytest.mark.torchft)])
def download(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Download]:
    download = Download()
    clock = SimpleNamespace(monotonic=download.monotonic, time=time.time, sleep=time.sleep)
    for module in (connection, session, deadline, rendezvous, control_plane):
        monkeypatch.setattr(module, "time", clock)
    for module in (control_plane, routes):
        monkeypatch.setattr(module, "chunk_of", download.serve)
    monkeypatch.setattr(chunks, "CHUNK", 500)
    monkeypatch.setattr(chunks, "SMALLEST_CHUNK", 500)
    monkeypatch.setattr(control_plane, "STREAMS", 1)
    monkeypatch.setattr(http, "is_direct", lambda: request.param == "hub-direct")
    with ExitStack() as stack:
        if request.param == "gloo":
            config = request.getfixturevalue("lighthouse")
            config.patience_s = 50.0
            source, download.island = Gateway(config, 0), Gateway(config, 1, value=5.0)
            source.join(1)
            download.join = partial(download.island.join, 1)
        else:
            server = HubServer("127.0.0.1", 0, RUN, Timeouts(lease_s=60.0))
            stack.callback(server.in_thread().join)
            stack.callback(server.stop)
            link = TransportConfig(kind="hub", urls=[server.url], streams=1)
            source, download.island = (
                HubIsland(i, [], 1, transport_config=link, patience_s=50.0) for i in range(2)
            )
            state = download.island.state
            download.island.state = state.found(
                state.fragments, state.optimizer, [torch.full((1000,), 5.0)], 1, False
            )
            source.join()
            download.join = download.island.join
        stack.callback(leave, source, download.island, reason="failure")
        yield download


@pytest.mark.ci
def test_a_transient_error_does_not_end_a_download_that_outlasts_the_timeout(download: Download) -> None:
    download.fault = lambda number: Response(status_code=503) if number in (8, 9) else None
    assert [heal.bytes for heal in download.join().heals] == [4000]
    assert download.requests == 10


@pytest.mark.ci
def test_a_download_without_progress_times_out(download: Download) -> None:
    download.fault = lambda number: Response(status_code=503) if number > 5 else None
    with pytest.raises(Resumable, match="503"):
        download.join()
    assert download.requests == 8


def test_a_stop_request_ends_the_download_after_the_current_chunk(download: Download) -> None:
    download.fault = lambda number: download.island.transport.stop() if number == 2 else None
    with pytest.raises(Resumable, match="stopped while"):
        download.join()
    assert download.requests == 2
    assert download.island.state.states[0].anchor.unique().tolist() == [5.0]


FAULTS = {
    "none": None,
    "unavailable": Response(status_code=503),
    "gone": Response('{"kind": "gone", "error": "gone"}', 410),
    "truncated": Response(b"x", headers={"content-length": "500"}),
}


@pytest.mark.sample(5)
@pytest.mark.ci
@pytest.mark.parametrize("fault", FAULTS)
@gc_disabled()
def test_nothing_holds_the_download_buffer(
    download: Download, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    references: list[weakref.ref[Any]] = []

    receive = chunks._receive

    class Watched(Upload):
        def add(self, start: int, stop: int) -> None:
            references.append(weakref.ref(self))
            super().add(start, stop)

    def watched(what: str, request: Any, offset: int, memory: memoryview) -> None:
        references.append(weakref.ref(memory.obj))
        receive(what, request, offset, memory)

    monkeypatch.setattr(taking, "Upload", Watched)
    monkeypatch.setattr(chunks, "_receive", watched)
    download.fault = lambda number: FAULTS[fault] if number in (8, 9) else None
    download.join()
    assert {type(reference()) for reference in references} == {type(None)}


@gc_disabled()
def test_a_request_and_its_body_are_freed_with_the_response() -> None:
    with AcyclicClient(transport=httpx.MockTransport(lambda request: httpx.Response(200))) as client:
        request = weakref.ref(client.put("http://127.0.0.1/", content=b"chunk").request)
    assert request() is None


@pytest.mark.ci
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.torchft
def test_no_initial_member_is_late_over_gloo(lighthouse: LighthouseConfig, count: int) -> None:
    gateways = [Gateway(lighthouse, island, value=float(island)) for island in range(count)]
    joined: list[Any] = together(*(partial(gateway.join, count) for gateway in gateways))
    leave(*gateways, reason="failure")
    assert [(each.step, each.late) for each in joined] == [(0, False)] * count
