"""The production hub and decoupled islands in one thread, on a virtual clock. Only the network is simulated."""

import heapq
import itertools
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.hub_client.catch_up import LogReader
from torchtitan_diloco.exchange.hub_client.follower import HubView
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import Hello, Joined, Merge
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net import hub_messages
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.methods.decoupled.method import Decoupled
from torchtitan_diloco.sweep.grid import flatten


def setup_of(
    config: SemiSyncConfig, steps: int, island: int, replica: Replica, folder: Path | None, **more: Any
) -> Setup:
    """Build the setup of a single-rank island of the run named "run". ``more`` must include ``make_transport``."""
    group, incarnation = IslandGroup(), more.pop("incarnation", "first")
    budget = {"training.tokens": more["tokens"]} if more.get("tokens") else {}
    return Setup(
        config=config,
        steps=steps,
        island=island,
        incarnation=incarnation,
        started=0.0,
        run_id="run",
        group=group,
        parameters=IslandParameters(replica.model_parts, group),
        trace=Trace(folder and folder / f"island-{island}", island, incarnation),
        drain=DrainFlag(),
        settings={**dict(flatten(asdict(config), "semi_sync.")), "training.steps": steps, **budget},
        replica=replica,
        **more,
    )


def _fill(upload: Upload, data: torch.Tensor) -> None:
    upload.data.copy_(data.view(torch.uint8))
    upload.add(0, upload.nbytes)


class VirtualTransport(HubTransport):
    """Calls the hub directly, and is its own follower. Islands must start with equal weights."""

    is_cut_off, is_rolled_back, address = False, False, "the virtual hub"
    transfer_s = offline_s = 0.0

    def __init__(self, run: "VirtualRun", merge: Merge) -> None:
        self.run, self.hub, self.replayed = run, run.hub, []
        self.log = LogReader(merge, lambda key, into: _fill(into, run.hub.log.payload(key)))

    def join(self, hello: Hello, state: OuterState) -> Joined:
        self.member, self.state = hello.member, state.copy()
        spec = hub_messages.RunSpec.of(hello.run_id, hello.settings, state.fragments, state.hand_over)
        request = hub_messages.Hello(self.member, spec, 0, state.describe(), overdue=True)
        while missing := self.hub.join(request).get("missing"):
            for name in missing:
                _fill(self.hub.bring(self.member, name), state.tensors()[name])
        self.hub.admit(self.member, 0)
        return Joined(0)

    def follow(self, state: OuterState, gated: bool, prepare: Any) -> Any:
        return self

    def take(self, wait_s: float) -> HubView:
        updates = []
        for entry in self.hub.results(self.member, state_key(self.state.describe())):
            if self.run.merged_at.get(entry.record.slot, 0.0) + self.run.download_s > self.run.now:
                break
            updates.append(self.log.apply(self.state, {"record": entry.record.to_json(), "at": entry.parent}))
        return HubView(self.state.copy(), tuple(updates), **self.hub.rounds.announcement())

    def report(self, step: int, step_s: float) -> None:
        self.run.after(0.0, partial(self.hub.beat, self.member, step, self.state.slot, 0.0, step_s))

    def submit(self, header: Header, payload: torch.Tensor) -> None:
        if self.hub.announce(self.member, header).get("missing"):
            upload = self.hub.upload(self.member, header.slot)
            self.run.after(self.run.upload_s(header), partial(_fill, upload, payload))

    def uploading(self) -> set[int]:
        return set()

    def offline_reason(self) -> str:
        return ""

    def receipt(self, number: int) -> None:
        """The log is unbounded, so the records suffice."""

    def forget(self, number: int) -> None:
        """Nothing is retried."""

    def waiting(self) -> None:
        """Waits take no real time."""

    def leave(self, reason: str) -> str:
        return ""


class VirtualIsland(Decoupled):
    def exchange(self, step: int, at_once: bool = False) -> int:
        """Take a single turn, and leave the wait for the final results to the event loop."""
        return self.turn(step)


class VirtualRun:
    """A run whose inner steps are made by ``train(island, step) -> tokens`` and take ``step_s(island)`` seconds."""

    def __init__(
        self,
        config: SemiSyncConfig,
        steps: int,
        replicas: Sequence[Replica],
        train: Callable[[int, int], int],
        step_s: Callable[[int], float],
        upload_s: Callable[[Header], float] = lambda header: 0.2,
        download_s: float = 0.2,
        folder: Path | None = None,
        more: Callable[[int], dict[str, Any]] = lambda island: {},
    ) -> None:
        self.steps, self.train, self.step_s = steps, train, step_s
        self.upload_s, self.download_s = upload_s, download_s
        self.now = self.training_s = 0.0
        self.merged_at: dict[int, float] = {}
        self.records: list[hub_messages.SlotRecord] = []
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self.hub = Hub(Timeouts(), now=lambda: self.now, log=ResultLog(size=float("inf")))
        config, connect = replace(config, found="any"), partial(VirtualTransport, self)
        self.islands = [
            VirtualIsland(setup_of(config, steps, i, replica, folder, make_transport=connect, **more(i)))
            for i, replica in enumerate(replicas)
        ]

    def after(self, seconds: float, call: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), call))

    def run(self) -> "VirtualRun":
        for i, island in enumerate(self.islands):
            island.now = lambda: self.now
            self._continue(i, island.join(0))
        while self._events:
            deadline = self.hub.rounds.deadline()
            if deadline is not None and deadline < self._events[0][0]:
                self.now = deadline
            else:
                self.now, _, call = heapq.heappop(self._events)
                call()
            while job := self.hub.take_job():
                job.run()
                self.hub.done(job)
                self.merged_at[job.slot] = self.now
                self.records.append(self.hub.records[job.slot])
            if self.now > 100 * self.steps:
                raise TimeoutError(f"the run is stuck at slot {self.hub.state.slot}")
        return self

    def _continue(self, i: int, step: int) -> None:
        island = self.islands[i]
        if step < self.steps:
            seconds = self.step_s(i)
            self.training_s += seconds
            finish = lambda: island.after_inner_step(step + 1, self.train(i, step + 1))
            self.after(seconds, lambda: self._continue(i, finish()))
        elif not island.complete():
            self.after(0.1, lambda: self._continue(i, island.turn(step)))
        else:
            island.leave("done")
            island.setup.trace.close()

    @property
    def participants(self) -> float:
        """The mean number of deltas per merge."""
        return sum(len(record.participants) for record in self.records) / len(self.records)

    @property
    def goodput(self) -> float:
        """The share of the islands' time spent in inner steps."""
        return self.training_s / len(self.islands) / self.now
