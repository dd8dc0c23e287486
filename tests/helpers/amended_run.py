"""Islands that run in lockstep on a virtual clock, each in its own folder, for tests of amendments."""

from functools import partial
from pathlib import Path
from typing import Any

from harness.events import events
from tests.golden.compare import rounds
from tests.golden.turns import Crashed, Turns
from tests.helpers.constant_step_island import Pacer
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.memory import MemoryNet, Script
from torchtitan_diloco.store.amendment_requests import ask

STEPS = 60


class AmendedRun:
    """``semi_sync.num_islands`` joined islands. ``own`` holds per-island overrides of the sync interval."""

    def __init__(
        self,
        folder: Path,
        config: SemiSyncConfig,
        own: dict[int, int] | None = None,
        script: Script | None = None,
    ) -> None:
        self.folder, self.config = folder, config
        self.turns = Turns(MemoryNet(script))
        self.islands = [
            Pacer(i, self.turns, folder, config, steps=STEPS, own=(own or {}).get(i))
            for i in range(config.num_islands)
        ]
        for island in self.islands:
            island.method.join(0)
        self.turns.net.run(1.0)

    def train(self, until: int) -> None:
        """Train all islands. An island that crashes restarts without state."""
        self.turns.run([partial(self._train, i, until) for i in range(len(self.islands))])

    def _train(self, number: int, until: int) -> None:
        starts = 1
        while True:
            try:
                return self.islands[number].train(until)
            except Crashed:
                starts += 1
                again = Pacer(
                    number, self.turns, self.folder, self.config, steps=STEPS, incarnation=f"start {starts}"
                )
                self.turns.hand_over()
                again.step = again.method.join(0)
                self.islands[number] = again

    def ask(self, island: int, name: str = "1-a", **changes: Any) -> None:
        keys = {"every": "semi_sync.sync_every", "lr": "semi_sync.outer.lr"}
        ask(self.folder / f"island-{island}", name, {keys[key]: value for key, value in changes.items()})

    def events(self, island: int, kind: str) -> list[dict[str, Any]]:
        return events(self.folder / f"island-{island}", kind)

    def due(self, island: int = 0) -> list[int]:
        return [
            self.islands[island].method.loop.clock.due(slot)
            for slot in range(self.islands[island].method.loop.clock.slots)
        ]

    def agree(self) -> None:
        """Check that all islands hold the same state and committed every slot, except possibly those of the last step."""
        first = self.islands[0].method.outer
        assert first is not None
        for island in self.islands:
            assert island.method.complete() and island.step == STEPS
            assert island.method.outer is not None and island.method.outer.describe() == first.describe()
            events = rounds(self.folder / f"island-{island.number}")
            assert [e["round"] for e in events] == list(range(self.islands[0].method.loop.clock.slots))
            counted = [e["committed"] and len(e["participants"]) == len(self.islands) for e in events]
            assert all(counted[: -self.config.fragments])
