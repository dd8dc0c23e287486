"""Sites that run production islands as batch jobs, with stops, kills and checkpoints, on a virtual network."""

import copy
import json
import math
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from harness.virtual_network import Killed, Route, VirtualClient, VirtualNetwork
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.data.reading.listed import ListedSource
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.history.stages import Plan
from torchtitan_diloco.semi_sync import make_method
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.counted import CountedBatches, Parts
from torchtitan_diloco.semi_sync.data.end_of_data import leave_without_data
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util import runtime

OUT_OF_DATA, HANDS_OVER = "no data", "no data, and still the newest model"
"""Why a job ends whose loader has ended. Only the first also ends its chain."""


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


@contextmanager
def virtual_network(lease_s: float = 5.0) -> Iterator[VirtualNetwork]:
    """Put the package's timeouts on the clock of a new network."""

    def at_once(call: Callable[..., Any], *arguments: Any) -> Future:
        future: Future = Future()
        future.set_result(call(*arguments))
        return future

    network = VirtualNetwork(lease_s)
    with ExitStack() as stack:
        stack.enter_context(runtime.replaced(time=network.clock))
        stack.enter_context(mock.patch("torchtitan_diloco.semi_sync.session.in_background", at_once))
        yield network


@dataclass
class Site:
    """One island's jobs. They call the method as the trainer does.

    Attributes:
        learner: The latest checkpoint's ``replica`` and ``train(step) -> tokens``. It may also be a data feed, and
            provide the guard's ``Losses``. If it has a ``loader`` instead, ``train`` also takes a batch of that.
        settings: Further ones that the islands must agree on.
        method, model: Those of the current or latest job.
        trained: Tokens of all steps made.
        batch_share: The part of the learner's batch that the job's remaining nodes train.
        tokens: The token budget. ``method.schedule_step`` then gives the position in the learning-rate schedule.
        begun: If the learner has pretrained weights, the run progress at which they begin.
        weights_at: See ``Setup``.
        hangs_until: The job's steps do not end before this time.
    """

    network: VirtualNetwork
    config: SemiSyncConfig
    steps: int
    island: IslandConfig
    learner: Any
    folder: Path
    step_s: float = 1.0
    route: Route = field(default_factory=Route)
    save_every: int = 30
    save_s: float = 0.0
    settings: dict[str, Any] = field(default_factory=dict)
    method: Any = None
    model: Any = None
    step: int = 0
    trained: int = 0
    batch_share: float = 1.0
    jobs: int = 0
    done: bool = False
    has_no_data: bool = False
    tokens: int | None = None
    stages: Plan = field(default_factory=list)
    begun: int | None = None
    weights_at: tuple[int, ...] = ()
    hangs_until: float = 0.0
    _saved: tuple[int, str, dict[str, Any]] | None = None
    _killed: bool = False
    _save_requested: bool = False

    @property
    def checkpoint_step(self) -> int:
        return self._saved[0] if self._saved else 0

    def kill(self) -> None:
        self._killed = True

    def make_transport(self, merge: Any) -> Any:
        return VirtualClient(self.network, self.route, self.island, self._sleep, merge)

    def run_job(self, seconds: float = math.inf) -> str:
        """Train in the calling task until the run or the walltime ends. Return "done", "killed" or why it stopped."""
        clock, learner, number = self.network.clock, copy.deepcopy(self.learner), self.island.id
        self.jobs, self._killed = self.jobs + 1, False
        self.has_no_data, self.hangs_until = False, 0.0
        data = {}
        if hasattr(learner, "holds"):
            data = {"feed": learner, "ledger": Ledger(self.folder / f"island-{number}", number, clock.time)}
        if hasattr(learner, "loader"):
            data["batches"] = batches = CountedBatches(number)
            parts = Parts(loaders={0: learner.loader}, rows=learner.batch_size)
            batches.open(parts, self.checkpoint_step, has_state=self._saved is not None)
        if hasattr(learner, "compare"):
            data |= {"losses": learner, "rollback_rewarm_steps": DEFAULT_STEPS}
        if self.tokens:
            data["tokens"] = self.tokens
        if self.stages:
            listed = [
                ListedSource(
                    path=s.name, stage_name=s.name, name=s.name, sequences=s.samples, weight=s.weight
                )
                for s in learner.sources
            ]
            data |= {"stages": self.stages, "sources": listed}
        setup = setup_of(
            self.config, self.steps, number, learner.replica, self.folder, incarnation=f"job{self.jobs}",
            make_transport=self.make_transport, sync_every=self.island.own_sync_every, **data,
        )  # fmt: skip
        setup.request_checkpoint = partial(setattr, self, "_save_requested", True)
        setup.settings |= self.settings
        setup.weights_at, setup.started = self.weights_at, clock.now
        setup.has_hub = isinstance(self, LinkedSite)
        setup.trace.event("start", method=self.config.method)
        self.method = method = make_method(setup)
        if "losses" not in data and isinstance(method, DiLoCo):
            # A model without a loss counts samples, and no two islands' counts overlap. An average would blur them.
            take_over = method.loop.take_over
            method.loop.take_over = lambda flight, overlaps=False: take_over(flight)
        self.model = getattr(learner, "model", None)
        clock.at(clock.now + seconds, partial(setup.drain.request, "walltime"))
        try:
            return self._train(learner)
        except Killed:
            return "killed"
        finally:
            with suppress(ValueError):
                self.network.clients.remove(method.loop.session.transport)
            setup.trace.close()
            if setup.ledger:
                setup.ledger.close()

    def _train(self, learner: Any) -> str:
        method, drain, trace = self.method, self.method.setup.drain, self.method.setup.trace
        self.step, save = 0, lambda: None
        if self._saved is not None:
            self.step, description, tensors = self._saved
            method.restore(
                json.loads(description), {name: tensor.clone() for name, tensor in tensors.items()}
            )
        elif self.begun is not None:
            self.step = method.begin(self.begun)
        try:
            self.step = trace.step = method.join(self.step)
            save = partial(self._save, learner, self.save_s)
            batches = method.setup.batches and iter(method.setup.batches)
            while self.step < method.last_step() and not drain.is_set():
                before = self.step
                drawn = [next(batches, None)] if batches else []
                if drawn == [None]:
                    self.has_no_data = True
                    return (
                        OUT_OF_DATA if leave_without_data(method, method.setup, before, save) else HANDS_OVER
                    )
                self.step = trace.step = method.inner_step(before + 1, self._step)
                tokens = int(learner.train(self.step, *drawn) * self.batch_share)
                self.trained += tokens
                self.step = trace.step = method.after_inner_step(self.step, tokens)
                if self.step // self.save_every > before // self.save_every or self._save_requested:
                    self._save_requested = False
                    self._save(learner)
        except Resumable as reason:
            drain.request(str(reason))
        if self.step >= method.last_step() and method.complete():
            self.done = True
            save()
            method.leave("done")
            trace.event("end", tokens=0)
            return "done"
        trace.event("drain", reason=drain.reason)
        method.save_and_leave(save)
        return drain.reason

    def _step(self, step: int) -> None:
        self._sleep(self.step_s)
        if self.hangs_until > self.network.clock.now:
            self._sleep(self.hangs_until - self.network.clock.now)

    def _save(self, learner: Any, seconds: float = 0.0) -> None:
        description, tensors = self.method.state()
        if seconds:
            self._sleep(seconds)
        if self.step:
            self.learner = copy.deepcopy(learner)
            self._saved = self.step, json.dumps(description), {name: t.clone() for name, t in tensors.items()}

    def _sleep(self, seconds: float, ready: Callable[[], object] = lambda: False) -> None:
        self.network.clock.sleep(seconds, lambda: self._killed or ready())
        if self._killed:
            raise Killed


@dataclass
class LinkedSite(Site):
    """A site whose jobs use ``link.transport``, and save nothing while ``link.is_full``."""

    link: object = None
    running: bool = False
    queued_until: float = 0.0

    def make_transport(self, merge):
        return self.link.transport(self.island, merge)

    def _save(self, learner, seconds=0.0):
        if not self.link.is_full:
            super()._save(learner, seconds)
