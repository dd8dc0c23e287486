"""Run an arm on the virtual clock: the production hub and islands, or TorchFT's own DiLoCo class."""

import math
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torchft.local_sgd import DiLoCo

from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.compiled_step import precision
from benchmarks.speed_up.learner import Learner
from benchmarks.speed_up.results import Outcome
from benchmarks.speed_up.torchft_fragments import anchors, row_fragments
from benchmarks.speed_up.workloads import Weights, batches, held_out_loss
from harness.events import events
from harness.sites import Site, virtual_network
from harness.virtual_clock import VirtualClock
from harness.virtual_network import Route
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.observe.tokens import total

LEASE_STEPS = 30.0
"""The hub's heartbeat timeout. No island fails, so a long one only saves the work of simulating heartbeats."""


def train(run: Run) -> Outcome:
    """Return the run's final held-out ``loss``, its ``time`` in batches of the fastest island, and its counts."""
    model = run.arm.model
    unread = iter(batches(model, run.seed))
    learners = [Learner(run, island, unread) for island in range(len(run.arm.slowdowns))]
    if run.arm.method == "torchft":
        weights, outcome = _with_torchft(run, learners)
    elif learners[0].config.semi_sync.traits.standalone:
        for step in range(1, learners[0].config.training.steps + 1):
            learners[0].train(step)
        weights = learners[0].weights
        outcome = {"time": run.steps}
    else:
        weights, outcome = _through_hub(run, learners)
    return {"loss": held_out_loss(model, weights), "precision": precision(model)} | outcome


def _through_hub(run: Run, learners: Sequence[Learner]) -> tuple[Weights, Outcome]:
    """Return the hub's final anchors, the time until the last island has ended, and the counts."""
    link = run.arm.link
    sites = []
    with virtual_network(LEASE_STEPS) as network, tempfile.TemporaryDirectory() as folder:
        one_way = 0.0  # a lone island's hub is at its own site
        if run.arm.method == "ours":
            network.hub_link_s = link.hub_steps
            one_way = link.exchange_steps / 2 - link.hub_steps
        for island, learner in enumerate(learners):
            learner.site = Site(
                network,
                learner.config.semi_sync,
                learner.config.training.steps,
                IslandConfig(id=island),
                learner,
                Path(folder),
                step_s=run.arm.slowdowns[island],
                route=Route(one_way, one_way),
                save_every=10**9,
            )
            sites.append(learner.site)
            network.clock.spawn(learner.site.run_job)
        network.clock.run(2 * run.steps, lambda: all(site.done for site in sites))
        comparisons = [event for island in Path(folder).iterdir() for event in events(island, "comparison")]
    if not all(site.done for site in sites):
        raise TimeoutError(
            f"{run.arm.name}: the run has not ended; its hub is at slot {network.hub.state.slot}"
        )
    weights = {name: torch.empty_like(tensor) for name, tensor in learners[0].weights.items()}
    for fragment, state in zip(sites[0].method.fragments, network.hub.state.states, strict=True):
        for piece, values in fragment.views(state.anchor):
            weights[piece.spec.name][piece.start : piece.stop] = values
    tokens = total(site.method.token_account.counts() for site in sites)
    return weights, {
        "time": round(network.clock.now * run.batches_per_step, 1),
        "slots_by_deltas": Counter(str(len(record.participants)) for record in network.store.journal),
        "trained": tokens.trained,
        "merged": tokens.merged,
        "lost": tokens.lost,
        "comparisons": Counter(event["state"] for event in comparisons),
    }


class AllReduce:
    """Averages one tensor of each island. It ends ``duration`` after the last has arrived."""

    def __init__(self, clock: VirtualClock, islands: int, duration: float) -> None:
        self._clock = clock
        self._islands = islands
        self._duration = duration
        self._tensors: list[torch.Tensor] = []
        self._end = math.inf

    def add(self, tensor: torch.Tensor) -> "AllReduce":
        self._tensors.append(tensor)
        if len(self._tensors) == self._islands:
            mean = torch.stack(self._tensors).mean(0)
            while self._tensors:
                self._tensors.pop().copy_(mean)
            self._end = self._clock.now + self._duration
        return self

    def wait(self) -> None:
        if self._end == math.inf:
            self._clock.sleep(math.inf, lambda: self._end < math.inf)
        if self._clock.now < self._end:
            self._clock.sleep(self._end - self._clock.now)


def _manager(all_reduces: dict[int, AllReduce]) -> Any:
    """Return what TorchFT's DiLoCo needs of a Manager in a run without failures."""
    counts = {"step": 0, "all_reduce": 0}

    def allreduce(tensor: torch.Tensor, should_quantize: bool) -> AllReduce:
        counts["all_reduce"] += 1
        return all_reduces[counts["all_reduce"]].add(tensor)

    def should_commit() -> bool:
        counts["step"] += 1
        return True

    unused = "register_state_dict_fn", "allow_state_dict_read", "disallow_state_dict_read", "start_quorum"
    return SimpleNamespace(
        _use_async_quorum=False,
        allreduce=allreduce,
        should_commit=should_commit,
        current_step=lambda: counts["step"],
        **dict.fromkeys(unused, lambda *_: None),
    )


def _with_torchft(run: Run, learners: Sequence[Learner]) -> tuple[Weights, Outcome]:
    """Return TorchFT's final global parameters, and its time."""
    clock = VirtualClock(lambda: None)
    all_reduces = defaultdict(partial(AllReduce, clock, len(learners), run.schedule.all_reduce_steps))
    results = []

    def run_island(learner: Learner, slowdown: float) -> None:
        sync = learner.config.semi_sync
        fragments = row_fragments(learner.weights, sync.fragments)
        outer = [
            torch.optim.SGD(
                each.parameters(), sync.outer.lr, sync.outer.momentum, nesterov=sync.outer.momentum > 0
            )
            for each in fragments
        ]
        options = {"fragment_sync_delay": sync.overlap, "fragment_update_alpha": sync.mix_alpha}
        with DiLoCo(
            _manager(all_reduces), fragments, learner.replica.optimizers[0], outer, sync.sync_every, **options
        ) as diloco:
            for step in range(1, learner.config.training.steps + 1):
                clock.sleep(slowdown)
                learner.train(step)
        results.append(anchors(learner.weights, diloco._fragments))

    for learner, slowdown in zip(learners, run.arm.slowdowns, strict=True):
        clock.spawn(partial(run_island, learner, slowdown))
    clock.run(10 * run.steps, lambda: len(results) == len(learners))
    return results[0], {"time": clock.now}
