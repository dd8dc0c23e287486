"""Run an arm on the virtual clock: the production hub and islands, or TorchFT's own DiLoCo class."""

import math
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torchft.local_sgd import DiLoCo

from benchmarks.harness.virtual_clock import VirtualClock
from benchmarks.harness.virtual_network import Route
from benchmarks.harness.virtual_sites import Site, virtual_network
from benchmarks.speed_up.arms import Jobs, Run, allocated, queue_calendar
from benchmarks.speed_up.learner import Learner, Weights, held_out_loss
from benchmarks.speed_up.torchft_fragments import anchors, row_fragments
from torchtitan_diloco.config.schema.diloco import IslandConfig

SPARE = 0.98
"""The part of a calendar's possible tokens that is set as the budget, so that the run ends within the calendar."""
LEASE_STEPS = 30.0
"""The hub's heartbeat timeout. No island fails, so a long one only saves the work of simulating heartbeats."""


def train(run: Run) -> dict[str, Any]:
    """Return the run's final held-out ``loss``, and the ``time`` that it took in steps of the fastest island."""
    learners = [Learner(run, island) for island in range(len(run.arm.slowdowns))]
    if run.arm.method == "torchft":
        weights, time = _with_torchft(run, learners)
    elif learners[0].config.semi_sync.traits.standalone:
        for step in range(1, run.steps + 1):
            learners[0].train(step)
        weights, time = learners[0].weights, run.steps
    else:
        weights, time = _through_hub(run, learners)
    return {"loss": held_out_loss(weights), "time": run.steps if run.arm.method == "alone" else time}


def _through_hub(run: Run, learners: Sequence[Learner]) -> tuple[Weights, float]:
    """Return the hub's final anchors, and the first island's time in jobs until the last slot."""
    arm = run.arm
    config = learners[0].config
    calendar: Sequence[Jobs] = [[(0, 10 * run.steps)]] * len(learners)
    budget = None
    if arm.queued:
        calendar = queue_calendar(run.steps)
        step_tokens = config.training.local_batch_size * config.training.seq_len
        budget = int(SPARE * arm.compute * run.steps * step_tokens)
    one_way = arm.link.exchange_steps / 2 if arm.method == "ours" else 0.0
    finished = []

    def run_jobs(site: Site, jobs: Jobs) -> None:
        for begin, end in jobs:
            clock.sleep(max(0.0, begin - clock.now))
            if clock.now < end and site.run_job(end - clock.now) == "done":
                finished.append(clock.now)
                break

    with virtual_network(LEASE_STEPS) as network, tempfile.TemporaryDirectory() as folder:
        clock = network.clock
        for island, learner in enumerate(learners):
            site = Site(
                network,
                config.semi_sync,
                run.steps,
                IslandConfig(id=island),
                learner,
                Path(folder),
                step_s=arm.slowdowns[island],
                route=Route(one_way, one_way),
                save_every=10**9,
                tokens=budget,
            )
            learner.position = lambda step, site=site: site.method.schedule_step(step - 1) + 1
            clock.spawn(partial(run_jobs, site, calendar[island]))
        clock.run(10 * run.steps, lambda: finished)
    if not finished:
        raise TimeoutError(f"{arm.name}: the run has not ended; its hub is at slot {network.hub.state.slot}")
    weights = {name: torch.empty_like(tensor) for name, tensor in learners[0].weights.items()}
    for fragment, state in zip(site.method.fragments, network.hub.state.states, strict=True):
        for piece, values in fragment.views(state.anchor):
            weights[piece.spec.name][piece.start : piece.stop] = values
    return weights, allocated(calendar[0], until=finished[0])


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


def _with_torchft(run: Run, learners: Sequence[Learner]) -> tuple[Weights, float]:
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
            _manager(all_reduces), fragments, learner.optimizer, outer, sync.sync_every, **options
        ) as diloco:
            for step in range(1, learner.config.training.steps + 1):
                clock.sleep(slowdown)
                learner.train(step)
        results.append(anchors(learner.weights, diloco._fragments))

    for learner, slowdown in zip(learners, run.arm.slowdowns, strict=True):
        clock.spawn(partial(run_island, learner, slowdown))
    clock.run(10 * run.steps, lambda: len(results) == len(learners))
    return results[0], clock.now
