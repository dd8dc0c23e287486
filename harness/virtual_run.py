"""A decoupled run without faults on the thin driver, whose caller owns the models and scripts each step and upload."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from harness.sites import setup_of, virtual_network
from harness.virtual_network import Route, VirtualClient
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.exchange.transport import Merge
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.semi_sync import make_method

LATENCY_S = 1e-6


class ScriptedClient(VirtualClient):
    def __init__(self, run: "VirtualRun", island: int, merge: Merge) -> None:
        super().__init__(run.network, Route(), IslandConfig(id=island), run.network.clock.sleep, merge)
        self._script = run.upload_s
        self._uploads_s: dict[int, float] = {}

    def submit(self, header: Header, payload: torch.Tensor) -> None:
        self._uploads_s[header.slot] = self._script(header)
        super().submit(header, payload)

    def advance(self) -> bool:
        """Ask for no receipts, which is slow with many islands. The log is unbounded, so its records suffice."""
        for number in self._slots.submissions(uploaded=True):
            self.forget(number)
        return super().advance()

    def upload_s(self, number: int) -> float:
        return self._uploads_s[number]

    def report(self, step: int, step_s: float) -> None:
        """Report a moment later, so that islands which finish a step together see the same announcements."""
        clock = self.network.clock
        clock.at(clock.now + LATENCY_S, partial(super().report, step, step_s))


@dataclass
class VirtualRun:
    """A run whose inner steps are made by ``train(island, step) -> tokens`` and take ``step_s(island)`` seconds."""

    config: SemiSyncConfig
    steps: int
    replicas: Sequence[Replica]
    train: Callable[[int, int], int]
    step_s: Callable[[int], float]
    upload_s: Callable[[Header], float] = lambda header: 0.2
    folder: Path | None = None
    more: Callable[[int], dict[str, Any]] = lambda island: {}
    training_s: float = 0.0

    def run(self) -> "VirtualRun":
        config = replace(self.config, found="any")
        self.islands = []
        with virtual_network() as self.network:
            self.hub = self.network.hub
            self.hub.run.log = ResultLog(size=math.inf)
            self.records = self.network.store.journal
            self._running = len(self.replicas)
            for i, replica in enumerate(self.replicas):
                more = {"make_transport": partial(ScriptedClient, self, i), **self.more(i)}
                self.islands.append(
                    make_method(setup_of(config, self.steps, i, replica, self.folder, **more))
                )
                self.network.clock.spawn(partial(self._train, i))
            self.network.clock.run(100 * self.steps, lambda: not self._running)
        if self._running:
            raise TimeoutError(f"the run is stuck at slot {self.hub.run.state.slot}")
        return self

    def _train(self, i: int) -> None:
        island = self.islands[i]
        step = island.join(0)
        while step < self.steps:
            seconds = self.step_s(i)
            self.training_s += seconds
            self.network.clock.sleep(seconds)
            step = island.after_inner_step(step + 1, self.train(i, step + 1))
        island.leave("done")
        island.setup.trace.close()
        self._running -= 1

    @property
    def participants(self) -> float:
        """The mean number of deltas per merge."""
        return sum(len(record.participants) for record in self.records) / len(self.records)

    @property
    def goodput(self) -> float:
        """The share of the islands' time spent in inner steps."""
        return self.training_s / len(self.islands) / self.network.clock.now
