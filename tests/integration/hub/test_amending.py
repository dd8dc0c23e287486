"""Islands that reach only a hub, or exchange files with it, change their settings together."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from harness.hub_islands import settings_of, together
from harness.spool_mirror import Mirror
from tests.golden.compare import rounds
from tests.helpers.methods import method_of
from tests.helpers.timeouts import until
from tests.integration.hub.test_spool import Quick
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import (
    CodecConfig,
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.hub_commands import RemoteAmendments
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.store.amendment_requests import ask


@torch.no_grad()
def train(method: DiLoCo, model: nn.Linear, steps: int) -> None:
    step = 0
    while step < steps:
        model.weight.add_(1.0 + method.setup.island)
        method.setup.trace.step = step + 1
        step = method.after_inner_step(step + 1, 10)


@pytest.mark.timeout(120)
def test_a_change_asked_for_on_one_island_holds_for_all(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One reaches the hub over HTTP, the other by files only; each is asked for something, and so is the hub."""
    hub, site = tmp_path / "hub", tmp_path / "site"
    server = HubServer(
        "127.0.0.1", 0, "run", Timeouts(), tmp_path / "syncer", spools=[hub], spool_timeout_s=3600.0
    )
    serving = server.in_thread()
    config = SemiSyncConfig(sync_every=4, num_islands=2)
    ways: list[tuple[type[HubTransport], TransportConfig]] = [
        (HubTransport, TransportConfig(kind="hub", urls=[server.url], streams=1)),
        (Quick, TransportConfig(kind="spool", dir=str(site))),
    ]
    try:
        calls, methods = [], []
        for island, (kind, way) in enumerate(ways):
            transport = partial(kind, IslandConfig(id=island), LighthouseConfig(), way)
            model = nn.Linear(3, 1, bias=False)
            method = method_of(model, config, tmp_path, transport, island=island, steps=30)
            method.setup.settings = settings_of(2, CodecConfig(), 30)
            methods.append(method)
            calls.append(partial(train, method, model, 30))
        ask(tmp_path / "island-0", "1-a", {"semi_sync.outer.lr": 0.2})
        ask(tmp_path / "island-1", "1-b", {"semi_sync.sync_every": 10})
        with Mirror(hub, site, 0.2):
            together([partial(method.join, 0) for method in methods])
            with ThreadPoolExecutor(1) as pool:
                waiting = pool.submit(dispatch, ["amend", server.url, "--lr-scale", "0.5"])
                until(lambda: RemoteAmendments(server.url).listing().entries)
                together(calls)
                assert waiting.result() == 0
            for method in methods:
                method.leave("done")
    finally:
        server.stop()
        serving.join(10)
    events = [rounds(tmp_path / f"island-{island}") for island in range(2)]
    assert [(e["round"], e["step"]) for e in events[0]] == [(0, 4), (1, 14), (2, 24), (3, 30)]
    assert [e["digest"] for e in events[0]] == [e["digest"] for e in events[1]]
    assert all(e["committed"] and e["participants"] == [0, 1] for e in events[0])
    for method in methods:
        assert method.outer is not None and len(method.outer.amendments) == 3
        assert method.lr_scale() == 0.5
    assert "the change applies from slot 1 on" in capsys.readouterr().out
