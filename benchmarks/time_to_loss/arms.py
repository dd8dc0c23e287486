"""What each arm runs: its islands' settings, its reaction to faults, and its speed on a full link."""

import itertools
from dataclasses import dataclass

from benchmarks.time_to_loss.experiment import (
    ALONE,
    BEST_ALONE,
    DATA_PARALLEL,
    TORCHFT,
    Experiment,
    ScaledLink,
    Settings,
)

SHARDS = 64
BATCH = "training.local_batch_size"
DELAY_SHARE = "delay_share"
GRADIENT_BYTES = 2
"""Data parallel averages its gradients in bfloat16."""
TIMEOUT_S = 600.0
"""TorchFT's collectives must outlast a peer's recovery. A killed peer closes its sockets, so nobody waits for it."""


@dataclass(frozen=True, slots=True)
class Layout:
    """An arm at one choice of settings."""

    experiment: Experiment
    arm: str
    settings: Settings

    @property
    def is_one_model(self) -> bool:
        """Whether a single trainer runs the arm."""
        return self.arm in (ALONE, BEST_ALONE)

    @property
    def has_server(self) -> bool:
        """Whether the arm needs a hub or a Lighthouse. A single trainer does for an outer loop."""
        return not self.is_one_model or "semi_sync.method" in self.settings

    @property
    def islands(self) -> range:
        return range(1 if self.is_one_model else len(self.experiment.slowdowns))

    @property
    def observer(self) -> int:
        """The island that takes the snapshots."""
        return self.islands[-1]

    @property
    def uses_hub(self) -> bool:
        return self.settings.get("transport.kind") == "hub"

    def step_s(self, island: int) -> float:
        """Return the emulated compute time of a step, which is proportional to the batch."""
        return float(self.experiment.pace_s * self.experiment.slowdowns[island] * self.settings[BATCH])

    def shards(self, island: int) -> range:
        """Return the island's part of the text: equal with data parallel, and otherwise in proportion to its speed."""
        speeds = [1 if self.arm == DATA_PARALLEL else 1 / self.step_s(i) for i in self.islands]
        ends = [round(SHARDS * end / sum(speeds)) for end in itertools.accumulate(speeds, initial=0)]
        return range(ends[island], ends[island + 1])

    def victims(self, island: int) -> list[int]:
        """Return the islands that stop when ``island`` fails. Data parallel is one job, which restarts as a whole."""
        return [i for i in self.islands if i == island or self.arm == DATA_PARALLEL]

    def island_settings(self, island: int, corpus: str) -> Settings:
        source = {"path": corpus}
        settings = self.settings | {"semi_sync.num_islands": len(self.islands), "data.shards": SHARDS}
        settings["data.sources"] = [source]
        if self.is_one_model or self.arm == DATA_PARALLEL:
            return {"semi_sync.method": "none" if self.is_one_model else "sync"} | settings
        if settings.get("semi_sync.method") != "decoupled":  # all islands reach a sync at the same time
            settings["island.own_sync_every"] = self._fragments * self._interval(island)
        if self.arm == TORCHFT:
            del settings[DELAY_SHARE]
            source["present"] = f"{self.shards(island)[0]}-{self.shards(island)[-1]}"
            settings |= {"semi_sync.overlap": self._delay(island), "transport.exchange_timeout_s": TIMEOUT_S}
        return settings

    def predicted_step_s(self, link: ScaledLink) -> float:
        """Return the observer's mean time per step on a full link, which is the clock of an unpaced run."""
        step_s, islands = self.step_s(self.observer), len(self.islands)
        if self.is_one_model:
            return step_s
        if self.arm == DATA_PARALLEL:
            return max(*map(self.step_s, self.islands), link.all_reduce_s(islands, GRADIENT_BYTES))
        assert self.arm == TORCHFT, "the loss of our arm may depend on timing"
        exchange_s = link.all_reduce_s(islands, 4) / self._fragments
        stall_s = max(0.0, exchange_s - self._delay(self.observer) * step_s)
        return step_s + stall_s / self._interval(self.observer)

    @property
    def _fragments(self) -> int:
        return int(self.settings.get("semi_sync.fragments", 1))

    def _interval(self, island: int) -> int:
        """Return the island's steps between two fragments."""
        steps = self.settings["semi_sync.sync_every"] / self._fragments / self.experiment.slowdowns[island]
        return max(1, round(steps))

    def _delay(self, island: int) -> int:
        return min(int(self.settings[DELAY_SHARE] * self._interval(island)), self._interval(island) - 1)
