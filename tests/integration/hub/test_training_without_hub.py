"""Islands keep training during a hub outage and resynchronize afterwards."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from harness.hub_islands import settings_of, together
from tests.helpers.island_crash import kill
from tests.helpers.methods import method_of
from tests.helpers.restored_islands import Bare
from torchtitan_diloco.config.schema.diloco import (
    CodecConfig,
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange.hub_client import session
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.hub.core import coordinator as hub_itself
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

STEPS, STEP_S = 60, 0.05
CONFIG = SemiSyncConfig(sync_every=4, fragments=2, overlap=1, num_islands=2)

pytestmark = pytest.mark.usefixtures("unlimited_outage")


class Trained:
    """An island whose inner steps add ``drift``; ``made``: how many there were."""

    def __init__(self, island: int, url: str, folder: Path) -> None:
        self.model, self.drift = Bare(0.0, CONFIG.fragments), 1.0 + island
        make = lambda merge: HubTransport(
            IslandConfig(id=island), LighthouseConfig(heartbeat_interval_s=0.05),
            TransportConfig(kind="hub", urls=[url], streams=2), merge,
        )  # fmt: skip
        self.method: DiLoCo = method_of(self.model, CONFIG, folder, make, island=island, steps=STEPS)
        self.method.setup.settings |= settings_of(2, CodecConfig(), STEPS) | {"transport.kind": "hub"}
        self.made = 0

    @torch.no_grad()
    def train(self, die_at: int = STEPS) -> None:
        step = self.method.join(0)
        while step < STEPS:
            if step == die_at:
                assert isinstance(self.method.loop.session.transport, HubTransport)
                kill(self.method.loop.session.transport)
                return
            time.sleep(STEP_S)
            for parameter in self.model.parameters():
                parameter.add_(self.drift)
            self.made += 1
            step = self.method.after_inner_step(step + 1, 10)
        assert self.method.complete()


def until_step(islands: list[Trained], step: int) -> None:
    deadline = time.monotonic() + 60
    while not all(island.made >= step for island in islands):
        assert time.monotonic() < deadline, [island.made for island in islands]
        time.sleep(0.01)


def test_islands_train_on_while_the_hub_is_away(
    make_hub: Callable[..., HubServer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "SILENCE_S", 0.2)
    hub = make_hub(folder=tmp_path / "syncer")
    islands = [Trained(i, hub.url, tmp_path) for i in range(2)]

    def stop_the_hub() -> None:
        until_step(islands, 10)
        hub.stop()
        until_step(islands, 30)  # five windows later
        make_hub(folder=tmp_path / "syncer", port=hub.port)

    together([stop_the_hub, *(island.train for island in islands)])
    for island in islands:
        assert island.made == STEPS, "no step is made again"
        island.method.leave("done")
    first, second = (island.method.outer for island in islands)
    assert first is not None and second is not None
    assert first.describe() == second.describe()
    # Each step counts once in each fragment, but for those made while a delta was on its way.
    assert first.tokens_total > 2 * 10 * CONFIG.fragments * STEPS * 0.6


@pytest.mark.timed
def test_they_do_so_while_a_hub_that_is_back_waits_for_an_island_that_died_meanwhile(
    make_hub: Callable[..., HubServer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "SILENCE_S", 0.2)
    monkeypatch.setattr(hub_itself, "RETURN_S", 5.0)
    hub = make_hub(folder=tmp_path / "syncer")
    survivor, victim = islands = [Trained(i, hub.url, tmp_path) for i in range(2)]

    def stop_the_hub() -> None:
        until_step(islands, 10)
        hub.stop()
        until_step([survivor], 25)
        make_hub(folder=tmp_path / "syncer", port=hub.port)
        until_step([survivor], STEPS - 1)  # in less than 2 s, and the hub waits for 8
        assert survivor.method.outer is not None
        assert survivor.method.outer.slot < survivor.method.loop.clock.reached(25), "none without the victim"

    together([stop_the_hub, survivor.train, lambda: victim.train(die_at=20)])
    assert survivor.made == STEPS, "no step is made again"
    assert (
        survivor.method.outer is not None and survivor.method.outer.slot == survivor.method.loop.clock.slots
    )
    survivor.method.leave("done")
