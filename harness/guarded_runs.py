"""The character model on virtual sites, with faults and legitimate changes, to test the guard on deltas."""

import json
import math
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import nn

from harness.character_model import MAX_GRAD_NORM, Replicas, initial_weights
from harness.character_text import KJV, Domain, read_domain
from harness.events import events
from harness.measured_settings import PUBLISHED_DILOCO
from harness.settings import semi_sync_config, within
from harness.sites import Site, setup_of, virtual_network
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.errors import Rejected
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.hub.core import submissions
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.outer import outliers
from torchtitan_diloco.semi_sync import make_method
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.guard.loss import COMPARED_STEPS
from torchtitan_diloco.semi_sync.methods.gossip import gateway
from torchtitan_diloco.semi_sync.outer_loop import global_model
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.store.amendment_requests import ask

DIM, SEQ_LEN, LR = 32, 16, 0.005


@dataclass(frozen=True)
class Island:
    """One island's circumstances. Times are virtual seconds, and a step takes ``step_s``.

    Attributes:
        rate: The factor on its learning rate, by the run's progress and the number of its job.
        reverse: By the run's progress, the share of its sequences that it reads backwards and with permuted characters,
            as a different language.
        starts, restarts: When its first job starts, and when that job is stopped and another one started.
        leaves: The step after which it stops for good.
        noise: By the run's progress, the share of its characters that are replaced at random.
        outage: When it cannot reach the hub.
        flip: The step after which the top exponent bit of one weight flips.
        bad_update: The first update from this step on also multiplies the weights by this factor.
        compile_s, pass_s: The additional time of a job's first step, and the time of each pass of a comparison.
        transfer_s: The time to upload a delta, and to download a result, if not the default of ``Route``.
    """

    rate: Callable[[float, int], float] = lambda progress, job: 1.0
    batch: int = 8
    step_s: float = 1.0
    sync_every: int | None = None
    reverse: Callable[[float], float] = lambda progress: 0.0
    noise: Callable[[float], float] = lambda progress: 0.0
    leaves: float = math.inf
    starts: float = 0.0
    restarts: float = math.inf
    outage: tuple[float, float] | None = None
    flip: int = 0
    bad_update: tuple[float, float] = (math.inf, 1.0)
    compile_s: float = 0.0
    pass_s: float = 0.0
    transfer_s: float | None = None


@dataclass(frozen=True)
class Case:
    """A run. ``settings`` holds dotted [semi_sync] keys, and ``amend`` is requested halfway.

    Unless the learning rate ``decays``, it is constant after the warm-up.
    """

    islands: tuple[Island, ...] = (Island(),) * 3
    settings: Mapping[str, Any] = field(default_factory=dict)
    steps: int = 160
    warmup: float = 0.05
    muon: bool = False
    amend: Mapping[str, Any] = field(default_factory=dict)
    seed: int = 0
    decays: bool = True

    def under(self, settings: Mapping[str, Any]) -> "Case":
        return replace(self, settings={**settings, **self.settings})


@dataclass
class Result:
    """``ends`` has how each island's last job ended. ``margin`` is the largest ratio that the threshold was compared with.

    ``weights`` are the global ones of the first island that finished, or else of the last island.
    """

    weights: dict[str, torch.Tensor]
    ends: list[str]
    events: list[list[dict[str, Any]]]
    margin: float

    def of(self, kind: str) -> list[dict[str, Any]]:
        return [event for trace in self.events for event in trace if event["event"] == kind]

    @property
    def rises(self) -> list[float]:
        """By how much an island's loss exceeded the anchors' in each comparison that found finite ones."""
        return [e["loss"] - e["global_loss"] for e in self.of("comparison") if e["loss"] is not None]

    @property
    def waits(self) -> int:
        """The comparisons after which an island did not send."""
        return sum(event["state"] != "healthy" for event in self.of("comparison"))

    @property
    def digests(self) -> list[str | None]:
        """Those of every island's slots. Under gossip, only the final average has one."""
        return [event["digest"] for event in self.of("round")]

    @property
    def loss(self) -> float:
        """The held-out loss of the final model, in nats per character."""
        return Replicas(self.weights, 1).evaluate(torch.from_numpy(_text().held_out))


@cache
def _text() -> Domain:
    return read_domain(KJV, SEQ_LEN)


class Learner:
    """AdamW or Muon with linear warm-up and decay. ``job`` returns the number of the current job.

    Between steps, the optimizers' learning rate is 1, so that it shows the factor of a method's warm-up.
    """

    def __init__(self, case: Case, number: int, sync_every: int) -> None:
        self.island, self.case, self.job = case.islands[number], case, lambda: 1
        self.steps = case.steps * (self.island.sync_every or sync_every) / sync_every
        self.weights = nn.ParameterDict(initial_weights(DIM, 1, SEQ_LEN, case.seed))
        matrices = [w for name, w in self.weights.items() if case.muon and name.startswith("w")]
        others = [w for w in self.weights.values() if all(w is not matrix for matrix in matrices)]
        optimizers = [torch.optim.AdamW(others, betas=(0.9, 0.95), weight_decay=0.1, fused=True)]
        optimizers += [torch.optim.Muon(matrices, adjust_lr_fn="match_rms_adamw")] if matrices else []
        self.replica = Replica([self.weights], optimizers)
        self._random = torch.Generator().manual_seed(1000 * case.seed + number)
        self._batches: deque[torch.Tensor] = deque(maxlen=COMPARED_STEPS)
        self._steps: list[tuple[float, float]] = []
        self._bad_step = self.island.bad_update[0]
        self.sleep: Callable[[float], object] = lambda seconds: None
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = 1.0
        self._lr_scale = lambda: 1.0

    def begin(self, method: SemiSync, setup: Setup) -> None:
        """Start a job."""
        self._global_model = lambda reach=0.0: global_model(method, setup, reach)
        self._lr_scale = lambda: method.lr_scale()
        self._drain = lambda: setup.drain.request("it leaves")
        self._steps.clear()
        self._batches.clear()

    def take(self) -> list[tuple[float, float]]:
        steps, self._steps = self._steps, []
        return steps

    @torch.no_grad()
    def compare(self, steps: int) -> tuple[list[float], list[float]]:
        batches = [*self._batches][-steps:]
        if self.island.pass_s:
            self.sleep(2 * len(batches) * self.island.pass_s)
        own = [self._loss(tokens).item() for tokens in batches]
        with self._global_model():
            anchors = [self._loss(tokens).item() for tokens in batches]
        return own, anchors

    @torch.no_grad()
    def along_delta(self, steps: int, reach: float) -> list[float]:
        batches = [*self._batches][-steps:]
        if self.island.pass_s:
            self.sleep(len(batches) * self.island.pass_s)
        with self._global_model(reach):
            return [self._loss(tokens).item() for tokens in batches]

    def global_weights(self) -> dict[str, torch.Tensor]:
        with self._global_model():
            return {name: w.detach().clone() for name, w in self.weights.items()}

    def _loss(self, tokens: torch.Tensor) -> torch.Tensor:
        model = SimpleNamespace(stacked={name: w[None] for name, w in self.weights.items()}, layers=1)
        return Replicas.losses(model, tokens[None]).sum()

    def train(self, step: int) -> int:
        if self.island.compile_s and not self._batches:
            self.sleep(self.island.compile_s)
        text, progress, warmup = torch.from_numpy(_text().training), step / self.steps, self.case.warmup
        tokens = text[torch.randint(len(text), (self.island.batch,), generator=self._random)]
        count = round(self.island.reverse(progress) * len(tokens))
        tokens[:count] = (95 - tokens[:count]).flip(1)
        if share := self.island.noise(progress):
            noise = torch.randint(96, tokens.shape, generator=self._random, dtype=tokens.dtype)
            tokens = torch.where(torch.rand(tokens.shape, generator=self._random) < share, noise, tokens)
        (loss := self._loss(tokens)).backward()
        nn.utils.clip_grad_norm_(self.weights.values(), MAX_GRAD_NORM, foreach=True)
        decay = (1 + 1 / self.steps - progress) / (1 - warmup) if self.case.decays else 1.0
        schedule = min(progress / warmup, decay) * self._lr_scale()
        for optimizer in self.replica.optimizers:
            group = optimizer.param_groups[0]
            group["lr"] = rate = LR * schedule * self.island.rate(progress, self.job()) * group["lr"]
            optimizer.step()
            optimizer.zero_grad()
            group["lr"] = 1.0
        self._steps.append((loss.item(), rate))
        self._batches.append(tokens)
        if step >= self.island.leaves:
            self._drain()
        if step == self.island.flip:
            self.weights["lm_head"].data.view(torch.int32)[0, -1] ^= 1 << 30
        if step >= self._bad_step:
            self._bad_step = math.inf
            for weight in self.weights.values():
                weight.data.mul_(self.island.bad_update[1])
        return self.island.batch * SEQ_LEN


class GuardedSite(Site):
    """A job that ends with the guard's error returns its message. ``latest`` is the latest job's learner."""

    latest: Any = None

    def _train(self, learner: Any) -> str:
        self.latest = learner
        if isinstance(learner, Learner):
            learner.begin(self.method, self.method.setup)
            learner.sleep = lambda seconds: self._sleep(
                seconds
            )  # a checkpoint would copy a bound method's site
        try:
            return super()._train(learner)
        except Rejected as error:
            self.method.leave("failure")
            return str(error)


@contextmanager
def _ratios() -> Iterator[list[float]]:
    """Record every comparison with the threshold."""
    seen, judge = [0.0], outliers.judge

    def recording(delta: outliers.DeltaReport, peers: Any, earlier: Any = ()) -> str:
        reference = outliers.reference_for(delta, peers, earlier)
        seen.append(delta.threshold * delta.norm / reference.limit)
        return judge(delta, peers, earlier)

    with (
        mock.patch.object(outliers, "judge", recording),
        mock.patch.object(submissions, "judge", recording),
        mock.patch.object(outliers.DeltaReport, "is_exempt", property(lambda delta: delta.mode == "off")),
    ):
        yield seen


def run(case: Case, folder: Path) -> Result:
    """Run a case through the hub, or for gossip in threads, where ``restarts`` is a step and other times have no effect."""
    settings = {"sync_every": 10, "num_islands": len(case.islands), "found": "wait_all", **case.settings}
    config = semi_sync_config(settings)
    learners = [Learner(case, number, config.sync_every) for number in range(len(case.islands))]
    with _ratios() as ratios:
        ends = (_gossip if config.traits.gossip else _through_hub)(case, config, learners, folder)
    traces = [events(folder / f"island-{number}") for number in range(len(learners))]
    final = learners[ends.index("done") if "done" in ends else -1].global_weights()
    return Result(final, ends, traces, max(ratios))


def keeps_digests(name: str, case: Case, result: Result, folder: Path) -> bool | None:
    """Return whether the run has the same digests without the guard, or None if it need not be repeated.

    The guard changes nothing unless it waits or finds an outlier, so only one in eight of the other runs is repeated.
    """
    if not (result.waits or result.of("outlier")) and zlib.crc32(name.encode()) % 8:
        return None
    return any(result.digests) and result.digests == run(case.under({"guard.mode": "off"}), folder).digests


def _through_hub(case: Case, config: SemiSyncConfig, learners: list[Learner], folder: Path) -> list[str]:
    founders = sum(not island.starts for island in case.islands)
    config, ends = replace(config, num_islands=founders), dict[int, str]()

    def jobs(site: GuardedSite, island: Island) -> None:
        clock.sleep(island.starts)
        if (end := site.run_job(island.restarts)) == "walltime":
            clock.sleep(2 * config.sync_every)
            end = site.run_job()
        ends[site.island.id] = end

    with virtual_network() as network:
        clock, sites = network.clock, []
        for number, (island, learner) in enumerate(zip(case.islands, learners, strict=True)):
            own = IslandConfig(id=number, own_sync_every=island.sync_every)
            sites.append(
                site := GuardedSite(network, config, case.steps, own, learner, folder, island.step_s)
            )
            if island.transfer_s is not None:
                site.route.upload_s = site.route.download_s = island.transfer_s
            learner.job = lambda site=site: site.jobs
            for when, outages in zip(island.outage or (), (1, 0), strict=False):
                clock.at(when, partial(setattr, site.route, "outages", outages))
            clock.spawn(partial(jobs, site, island))
        if case.amend:
            clock.at(case.steps / 2, partial(ask, folder / "island-0", "1", dict(case.amend)))
        clock.run(100 * case.steps, lambda: len(ends) == len(sites))
    learners[:] = [site.latest for site in sites]
    return [ends.get(number, "stuck") for number in range(len(sites))]


def _gossip(case: Case, config: SemiSyncConfig, learners: list[Learner], folder: Path) -> list[str]:
    config = replace(config, gossip=replace(config.gossip, js_probe_every=0))
    mailbox = partial(MemoryMailbox, Inbox())

    def job(number: int, learner: Learner, saved: tuple[int, str, dict[str, Any]] | None = None) -> str:
        more = {"make_transport": None, "make_mailbox": mailbox, "sync_every": learner.island.sync_every}
        more |= {
            "losses": learner,
            "rollback_rewarm_steps": DEFAULT_STEPS,
            "incarnation": f"job{learner.job()}",
        }
        replica = Replica([nn.Sequential(learner.weights)], learner.replica.optimizers)  # one block
        setup = setup_of(config, case.steps, number, replica, folder, **more)
        method, step, stop = make_method(setup), 0, math.inf if saved else learner.island.restarts
        learner.begin(method, setup)
        try:
            if saved:
                step = saved[0]
                method.restore(json.loads(saved[1]), saved[2])
            step = method.join(step)
            while step < min(method.last_step(), stop) and not setup.drain.is_set():
                step = setup.trace.step = method.inner_step(step + 1, lambda step: None)
                step = setup.trace.step = method.after_inner_step(step, learner.train(step))
            if method.complete():
                return "done"
            method.save_and_leave(lambda: None)
        except Rejected as error:
            return str(error)
        finally:
            method.leave("done" if method.complete() else "failure")
            setup.trace.close()
        if setup.drain.is_set():
            return setup.drain.reason
        learner.job, (description, tensors) = lambda: 2, method.state()
        return job(number, learner, (step, json.dumps(description), tensors))

    # A rejected island does not return, so the final average need not wait for it.
    with mock.patch.object(gateway, "LINGER_S", 0.0), ThreadPoolExecutor(len(learners)) as pool:
        return list(pool.map(job, range(len(learners)), learners))


def times(factor: float, since: float = 0.0) -> Island:
    """Return an island whose learning rate is multiplied by ``factor`` from this share of the run on."""
    return Island(rate=lambda progress, job: factor if progress > since else 1.0)


ADAPTIVE = {"outer.adaptive": True, "outer.lr": 0.8, "outer.momentum": 0.5, "outer.fade_ratio": 0.5}
"""The default outer step."""

_PUBLISHED = within("semi_sync", PUBLISHED_DILOCO) | {"outer.momentum": 0.6}
_CHANGES: dict[str, dict[str, Any]] = {
    "diloco": {},
    "streaming": {"fragments": 4, "sync_every": 12, "overlap": 1},
    "local_sgd": {"method": "local_sgd", "outer.momentum": 0.9},
    "decoupled": {"method": "decoupled", "fragments": 2},
    "decoupled, no grace": {"method": "decoupled", "fragments": 4, "sync_every": 12, "decoupled.grace": 0.0},
    "diloco, adaptive": ADAPTIVE,
    "decoupled, adaptive": {"method": "decoupled", "fragments": 2, **ADAPTIVE},
    "gossip": {"method": "gossip"},
    "gossip, Mix1 only": {"method": "gossip", "gossip.mix2": "none"},
}
METHODS: dict[str, dict[str, Any]] = {
    **{name: _PUBLISHED | changes for name, changes in _CHANGES.items()},
    "streaming, defaults": _CHANGES["streaming"],
    "decoupled, defaults": _CHANGES["decoupled"],
}
"""Dotted [semi_sync] keys by name. All but the last two are variants of the published DiLoCo."""

HARDEST = ("streaming", "decoupled, no grace", "gossip")
"""The methods with the shortest first deltas, the fewest deltas per slot and the fewest peers."""

_USUAL, _STILL = Island(), times(1e-3)
_OTHER_DATA = Island(reverse=lambda progress: 1.0)
_HARDER = Island(reverse=lambda progress: 0.75 * (progress > 0.53))
_HARD_STRETCH = Island(noise=lambda progress: 0.3 * (0.53 < progress < 0.63))
_OVERSHOOT = {"outer.lr": 2.0}
_RAISED = Island(rate=lambda progress, job: 0.2 if job == 1 else 2.0, restarts=80.0)

HEALTHY: dict[str, Case] = {
    "equal islands": Case(),
    "one island": Case((_USUAL,)),
    "warm-up for half of the run": Case(warmup=0.5),
    "warm-up with one island that barely moves": Case((_USUAL, times(0.02)), warmup=0.5),
    "a tenfold batch": Case((Island(batch=2), Island(batch=2), Island(batch=20))),
    "a tenth of the batch": Case((Island(batch=20), Island(batch=20), Island(batch=2))),
    "a tenfold speed": Case(
        (_USUAL, *[Island(step_s=10.0, sync_every=2)] * 2), {"sync_every": 20, "fragments": 1}
    ),
    "different data": Case((_USUAL, _USUAL, _OTHER_DATA)),
    "a rate that jumps tenfold everywhere": Case(
        (replace(times(1), rate=lambda p, job: 2.0 if p > 0.5 else 0.2),) * 3
    ),
    "one island that barely moves": Case((_USUAL, _USUAL, _STILL)),
    "one of two islands at 1% of the rate": Case((_USUAL, times(0.01))),
    "Muon": Case(muon=True),
    "a change to a harder mixture": Case((_HARDER,) * 2),
    "a change to a harder mixture on a lone island": Case((_HARDER,)),
    "a stretch of hard documents": Case((_USUAL, _HARD_STRETCH)),
    "a stretch of hard documents on a lone island": Case((_HARD_STRETCH,)),
    "batches of one sequence": Case((Island(batch=1),) * 3),
    "batches of one sequence on a lone island": Case((Island(batch=1),)),
    "anchors that overshoot": Case((_USUAL,) * 2, _OVERSHOOT),
    "anchors that overshoot on a lone island": Case((_USUAL,), _OVERSHOOT),
    **{f"codec {wire}": Case(settings={"codec.wire": wire}) for wire in ("bf16", "int8", "int4", "fp4_e3m0")},
}
"""Runs in which the guard must find nothing, under every method."""

HEALTHY_WITH_HUB: dict[str, Case] = {
    "a fresh joiner": Case((_USUAL, _USUAL, Island(starts=85.0))),
    "a fresh joiner with other data": Case((_USUAL, _USUAL, replace(_OTHER_DATA, starts=85.0))),
    "a fresh joiner at H = 4": Case((_USUAL, _USUAL, Island(starts=85.0)), {"sync_every": 4}),
    "a joiner of a run that barely moves": Case((_STILL, Island(starts=85.0))),
    "a joiner of a run at a tenth of the rate": Case((times(0.1), Island(starts=85.0))),
    "an outage of one island": Case((_USUAL, _USUAL, Island(outage=(50.0, 110.0)))),
    "an outage of the hub in warm-up": Case((Island(outage=(35.0, 120.0)),) * 3, warmup=0.75),
    "an amended H": Case(settings={"sync_every": 4}, amend={"semi_sync.sync_every": 40}),
    "a rate raised tenfold at a restart": Case(
        (_RAISED, replace(_RAISED, step_s=1.3), replace(_RAISED, step_s=2.0))
    ),
    "a slow island in warm-up": Case((_USUAL, Island(step_s=4.0), Island(step_s=4.0)), warmup=0.5),
    "codec topk with error feedback": Case(settings={"codec.wire": "topk", "codec.error_feedback": True}),
    "mix_alpha": Case(settings={"mix_alpha": 0.5}),
    "the adaptive outer step": Case(settings=ADAPTIVE),
    "the adaptive outer step with a small joiner": Case((_USUAL, Island(batch=2, starts=85.0)), ADAPTIVE),
    "the adaptive outer step with a harder mixture": Case((_HARDER,) * 2, ADAPTIVE),
}
"""Further ones for the methods with a shared anchor."""


def healthy_cases(method: str) -> dict[str, Case]:
    cases = HEALTHY if method.startswith("gossip") else HEALTHY | HEALTHY_WITH_HUB
    return {name: case.under(METHODS[method]) for name, case in cases.items()}


def fault_cases(
    method: str, islands: int, steps: int = 240, factor: float = 100.0, seed: int = 0
) -> dict[str, tuple[Case, Case]]:
    """Return runs whose last island has a fault, each with the run that never trains the faulty steps.

    The seed also moves the fault's first step within a sync interval. In the cooldown, the rate is below a fifth of its peak.
    """
    half, late = (int(share * steps) + 7 * seed % 12 for share in (0.5, 0.83))
    peers, absent = (_USUAL,) * (islands - 1), (Island(leaves=steps // 3),) * (islands - 1)
    resumed = Island(rate=lambda progress, job: 1.0 if job == 1 else factor, restarts=half)
    spike = lambda size: Island(
        rate=lambda progress, job: size if half < progress * steps <= half + 4 else 1.0
    )
    pairs = {
        "from the first step": ((*peers, times(factor)), peers or (times(0.0),)),
        "from halfway": ((*peers, times(factor, half / steps)), (*peers, Island(leaves=half))),
        "at a resume": ((*peers, resumed), (*peers, Island(leaves=half))),
        "in the cooldown": ((*peers, times(factor, late / steps)), (*peers, Island(leaves=late))),
        "after the peers have left": ((*absent, times(factor, half / steps)), (*absent, Island(leaves=half))),
        "four steps on all islands": ((spike(factor),) * islands, (spike(0.0),) * islands),
        "a flipped exponent bit": ((*peers, Island(flip=half)), (*peers, _USUAL)),
    }
    if islands == 1:
        del pairs["after the peers have left"]
    case = Case(settings=METHODS[method], steps=steps, seed=seed)
    return {name: (replace(case, islands=a), replace(case, islands=b)) for name, (a, b) in pairs.items()}
