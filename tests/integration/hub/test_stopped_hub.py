"""A hub's shutdown: it ends whatever it is serving, and saves its latest versions."""

import asyncio
import contextlib
import json
import signal
import socket
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
import torch

from harness.hub_islands import RUN, HubIsland, fragments_of, settings_of, together
from harness.threaded_run import serving
from tests.helpers.hub_process import HubProcess
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import CodecConfig
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.storage.journal import WriteQueue
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.hub_protocol import Join
from torchtitan_diloco.net.spool_files import Outbox, folders
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState

SIZES, SLOTS = (1000, 300), 5


@pytest.mark.real_processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_hub_that_is_stopped_in_good_order_holds_everything_when_it_comes_back(
    tmp_path: Path, number: signal.Signals
) -> None:
    hub = HubProcess(tmp_path, save_every=100, heartbeat_timeout_s=30.0)
    hub.start()
    islands = [HubIsland(i, [hub.url], 2, SIZES) for i in range(2)]
    try:
        together([lambda i=i: (i.join(), i.run(SLOTS)) for i in islands], 60)  # type: ignore[misc]
        manifest = next(tmp_path.rglob("state.json"))
        assert json.loads(manifest.read_bytes())["state"]["slot"] < SLOTS
        assert hub.terminate(number=number) == 0
        saved = json.loads(manifest.read_bytes())
        assert saved["state"] == islands[0].state.describe()
        hub.start()
        # One that has nothing, and comes alone, takes all of it: nobody else has to bring anything.
        joiner = HubIsland(2, [hub.url], 2, SIZES)
        together([joiner.join], 60)
        assert joiner.state.describe() == islands[0].state.describe()
        for island in (joiner, *islands):
            island.transport.leave("done")
    finally:
        hub.kill()


@pytest.mark.parametrize("listed", ["site", "*"])
def test_a_hub_stops_while_spool_requests_wait_for_its_disk(
    tmp_path: Path, listed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Shutdown cancels the spool's task at most twice, so two waiting requests could absorb both cancellations."""
    waiting = threading.Event()

    async def slow_disk(queue: WriteQueue) -> None:
        waiting.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(WriteQueue, "flushed", slow_disk)
    spec = RunSpec(RUN, settings_of(2, CodecConfig(), 4000), (100,), False)
    state = OuterState.found(
        fragments_of((100,)), OuterSGD(0.7, 0.9, True), [torch.zeros(100)], 1, hand_over=False
    )
    hello = Join(spec.to_json(), 0, state.describe()).to_json()
    outbox = Outbox(folders(tmp_path / "spools" / "site", RUN)[0])
    for sequence in (1, 2):
        outbox.send("join", Member(0, "first"), sequence, 0.0, hello)
    hub = HubServer("127.0.0.1", 0, RUN, Timeouts(), tmp_path / "hub", spools=[tmp_path / "spools" / listed])
    thread = hub.in_thread()
    was_waiting = waiting.wait(HANG_S)
    hub.stop()
    thread.join(HANG_S)
    assert was_waiting
    assert not thread.is_alive()
    assert not json.loads((tmp_path / "hub" / "reports" / "hub.json").read_bytes())["running"]


def test_who_reaches_a_hub_while_it_ends_is_hung_up_on(
    make_hub: Callable[..., HubServer], certificates: Callable[[str], tuple[str, str, str]]
) -> None:
    """The server forgets connections that shake hands once it ends; islands would wait a minute for an answer there."""
    authority, cert, key = certificates("127.0.0.1")
    trusted = ssl.create_default_context(cafile=authority)
    hub = make_hub(cert=cert, key=key)
    with socket.create_connection(("127.0.0.1", hub.port), 20) as link:
        httpx.get(f"{hub.url}/status", verify=trusted)  # by then the link has been accepted, too
        hub.stop()
        with contextlib.suppress(ConnectionError):  # as soon as it lets nobody in any more
            while True:
                socket.create_connection(("127.0.0.1", hub.port), 20).close()
        # The hub may close before the handshake ends. Which error that raises depends on the Python version.
        with contextlib.suppress(ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError):
            assert trusted.wrap_socket(link, server_hostname="127.0.0.1").recv(1) == b""


def test_an_idle_connection_causes_no_error_at_shutdown(
    certificates: Callable[[str], tuple[str, str, str]], capfd: pytest.CaptureFixture[str]
) -> None:
    authority, cert, key = certificates("127.0.0.1")
    with contextlib.ExitStack() as outlives_hub, serving(None, cert=cert, key=key) as hub:
        client = outlives_hub.enter_context(httpx.Client(verify=ssl.create_default_context(cafile=authority)))
        client.get(f"{hub.url}/status")
    assert "ERROR" not in capfd.readouterr().err
