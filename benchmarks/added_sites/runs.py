"""One run of the benchmark: the production hub and islands on a virtual clock, or one model without an outer loop."""

import random
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks import campaign
from benchmarks.added_sites.learner import WORKLOAD, Learner, held_out_losses
from benchmarks.harness.virtual_network import Route
from benchmarks.harness.virtual_sites import Site, virtual_network
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.config.schema.run import RunConfig

SYNC_EVERY = 20
FRAGMENTS = [
    ["tok_embeddings"],
    ["layers.0.attention", "layers.0.attention_norm"],
    ["layers.0.feed_forward", "layers.0.ffn_norm"],
    ["norm", "lm_head"],
]
TRANSFER_S = 0.3
"""In steps of the large island, each way. A fragment's exchange takes the same part of an interval as in the recipe."""
SPARE = 0.98
"""The part of a calendar's possible tokens that is set as the budget, so that the run ends within the calendar."""

Jobs = Sequence[tuple[float, float]]


@dataclass(frozen=True)
class Island:
    """A step takes ``step_s`` and reads ``reads[i]`` sequences of stream i. Without ``jobs``, the island always trains.

    During its ``outages``, the island cannot reach the hub.
    """

    reads: tuple[int, ...]
    step_s: float = 1.0
    jobs: Jobs = ()
    outages: Jobs = ()


@dataclass(frozen=True)
class Run:
    """``settings`` are dotted TOML keys."""

    islands: tuple[Island, ...]
    steps: int
    rates: tuple[float, ...]
    settings: Mapping[str, Any] = field(default_factory=dict)

    @property
    def possible_sequences(self) -> float:
        """The sequences that the islands can train during their jobs."""
        seconds = lambda island: sum(end - begin for begin, end in island.jobs) or self.steps
        return sum(seconds(island) / island.step_s * sum(island.reads) for island in self.islands)


def queue_calendar(steps: int, seed: int = 0) -> list[Jobs]:
    """Return the jobs of the campaign's three weeks, in a unit of time that gives the first site ``steps`` steps."""
    rng = random.Random(seed)
    sites = [list(campaign.allocations(rng, 3 * campaign.WEEK_S)) for _ in campaign.STEP_S]
    scale = steps / sum(end - begin for begin, end in sites[0])
    return [[(round(begin * scale), round(end * scale)) for begin, end in jobs] for jobs in sites]


def train(run: Run, seeds: Sequence[int]) -> list[list[float]]:
    """Return the final held-out loss for each rate and seed."""
    shape = {"training.steps": run.steps, "semi_sync.num_islands": len(run.islands)}
    config = WORKLOAD.config(shape | dict(run.settings))
    learners = [Learner(config, run.rates, seeds, island.reads) for island in run.islands]
    if config.semi_sync.traits.standalone:
        for step in range(1, run.steps + 1):
            learners[0].train(step)
        losses = held_out_losses(learners[0].model.stacked)
    else:
        losses = held_out_losses(_through_hub(run, config, learners))
    return [losses[first : first + len(seeds)] for first in range(0, len(losses), len(seeds))]


def _through_hub(run: Run, config: RunConfig, learners: Sequence[Learner]) -> dict[str, torch.Tensor]:
    """Return the hub's final anchors, by tensor name."""
    queued, finished = any(island.jobs for island in run.islands), []
    budget = int(SPARE * run.possible_sequences * config.training.seq_len) if queued else None

    def run_jobs(site: Site, jobs: Jobs) -> None:
        for begin, end in jobs or [(0, 100 * run.steps)]:
            clock.sleep(max(0.0, begin - clock.now))
            if clock.now < end and site.run_job(end - clock.now) == "done":
                break
        finished.append(site)

    with virtual_network() as network, tempfile.TemporaryDirectory() as folder:
        clock, sites = network.clock, []
        for number, (island, learner) in enumerate(zip(run.islands, learners, strict=True)):
            own = None if config.semi_sync.traits.hub_clock else round(SYNC_EVERY / island.step_s)
            identity, route = IslandConfig(id=number, own_sync_every=own), Route(TRANSFER_S, TRANSFER_S)
            site = Site(
                network, config.semi_sync, run.steps, identity, learner, Path(folder), island.step_s, route,
                save_every=10**9, tokens=budget,
            )  # fmt: skip
            learner.position = lambda step, site=site: site.method.schedule_step(step - 1) + 1
            for begin, end in island.outages:
                clock.at(begin, partial(setattr, route, "outages", 1))
                clock.at(end, partial(setattr, route, "outages", 0))
            clock.spawn(partial(run_jobs, site, island.jobs))
            sites.append(site)
        clock.run(100 * run.steps, lambda: len(finished) == len(sites))
    if not any(site.done for site in sites) and not queued:
        raise TimeoutError(f"the run is stuck at step {sites[0].step}")
    pairs = zip(sites[0].method.fragments, network.hub.state.states, strict=True)
    return {piece.name: view for fragment, held in pairs for piece, view in fragment.views(held.anchor)}
