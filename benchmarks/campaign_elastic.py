"""Run the calendar of `benchmarks.campaign` with a token budget, elastic data, speeds of 10, 3 and 1, and no node failures.

    python -m benchmarks.campaign_elastic [tokens] [loss] [--weeks 6] [--seed 0]

tokens: the merged tokens, against what the allocations could train until the budget was spent. The budget is 90% of what all
allocations could train.

loss: the held-out loss of a one-layer character model. All durations except steps and transfers shrink, so that the fastest
site's allocations have room for --steps steps. Two runs without faults are set beside it: data parallel on as many tokens,
with the sites' combined throughput as its batch, and the largest site alone until the same date. Each reports its best
--inner-lr.
"""

import argparse
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import nn

from benchmarks import campaign
from benchmarks.campaign import SYNC_EVERY, TRANSFER_S, WEEK_S, Jobs, Result
from benchmarks.harness.virtual_feed import LeasedFeed
from benchmarks.harness.virtual_network import Route
from benchmarks.harness.virtual_sites import Site, virtual_network
from benchmarks.quality_study.model import MAX_GRAD_NORM, Replicas, initial_weights
from benchmarks.quality_study.text import KJV, Domain, read_domain
from benchmarks.quality_study.workload import Size, lr_factor
from torchtitan_diloco.config.schema.diloco import IslandConfig, SemiSyncConfig
from torchtitan_diloco.config.schema.outer import MergeConfig, OuterConfig
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.island.replica import Replica

STEP_S = (7.5, 25.0, 75.0)
BUDGET = 0.9  # of the tokens that all allocations could train
SCHEDULE_STEPS = 1000  # positions of the learning-rate schedule
SIZE, BATCH = Size(), 8


@dataclass(frozen=True)
class Calendar:
    """The sites' allocations. All their durations are multiplied by ``scale``."""

    weeks: float
    seed: int
    scale: float = 1.0

    @property
    def end(self) -> float:
        return self.scale * self.weeks * WEEK_S

    def jobs(self, island: int) -> Jobs:
        unscaled = campaign.allocations(random.Random(f"{self.seed}/{island}"), self.weeks * WEEK_S)
        return [(self.scale * begin, self.scale * end) for begin, end in unscaled]

    def steps(self, until: float) -> list[float]:
        """Return the steps that each site's allocations have room for."""
        seconds = (
            sum(max(0, min(end, until) - begin) for begin, end in self.jobs(i)) for i in range(len(STEP_S))
        )
        return [total / step_s for total, step_s in zip(seconds, STEP_S, strict=True)]


class Reader(LeasedFeed):
    """Reads the samples of a corpus that lasts the campaign, and trains nothing."""

    step_tokens = campaign.TOKENS

    def __init__(self, island: int) -> None:
        super().__init__([Source.cut("0" * 12, 10**7, shards=64, seed=0)], 8, island)
        self.replica = campaign.Learner().replica

    def train(self, step: int) -> int:
        self.next_batch()
        return self.step_tokens


@cache
def text() -> Domain:
    return read_domain(KJV, SIZE.seq_len)


class CharacterModel(LeasedFeed):
    """The model of the quality study. ``position`` maps a step to the learning-rate schedule."""

    def __init__(self, island: int, seed: int, lr: float, batch_size: int = BATCH) -> None:
        super().__init__(
            [Source.cut("0" * 12, len(text().training), shards=64, seed=seed)], batch_size, island
        )
        self.model = Replicas(initial_weights(SIZE.dim, SIZE.layers, SIZE.seq_len, seed), 1)
        # A checkpoint is a deep copy, which would separate the views that ``Replicas`` has of its weights.
        weights = nn.ParameterDict({name: w.detach() for name, w in self.model.stacked.items()})
        self.model.stacked, self.model.modules, self.model.grads = dict(weights), [], []
        optimizer = torch.optim.AdamW(weights.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        self.replica = Replica([weights], [optimizer])
        self.lr, self.step_tokens = lr, batch_size * SIZE.seq_len
        self.position: Callable[[int], float] = float

    def train(self, step: int) -> int:
        (optimizer,) = self.replica.optimizers
        optimizer.param_groups[0]["lr"] = self.lr * lr_factor(
            max(1, round(self.position(step))), SCHEDULE_STEPS
        )
        self.model.losses(torch.from_numpy(text().training[self.next_batch()[1]])[None]).sum().backward()
        nn.utils.clip_grad_norm_(self.model.stacked.values(), MAX_GRAD_NORM, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        return self.step_tokens

    def held_out_loss(self) -> float:
        return self.model.evaluate(torch.from_numpy(text().held_out))


@dataclass
class Finished:
    """A run that has spent its budget at the time ``end``, and a learner with the final model."""

    tokens: Result
    end: float
    learner: Any
    repeated: int


def simulate(calendar: Calendar, learner_of: Callable[[int], Any], **settings: Any) -> Finished:
    config = SemiSyncConfig(
        method="decoupled",
        num_islands=len(STEP_S),
        sync_every=SYNC_EVERY,
        fragments=2,
        overlap=1,
        found="any",
        **settings,
    )
    rng, scale, faults = random.Random(calendar.seed), calendar.scale, max(1, round(calendar.weeks))
    step_tokens, sites = learner_of(0).step_tokens, []
    budget = int(BUDGET * sum(calendar.steps(calendar.end)) * step_tokens)
    with virtual_network(lease_s=60.0) as network, tempfile.TemporaryDirectory() as folder:
        for i, (step_s, transfer_s) in enumerate(zip(STEP_S, TRANSFER_S, strict=True)):
            site = Site(
                network, config, SCHEDULE_STEPS, IslandConfig(id=i), learner_of(i), Path(folder), step_s,
                Route(transfer_s, transfer_s), save_s=scale * campaign.SAVE_S, tokens=budget,
                settings={"data.assignment": "elastic"},
            )  # fmt: skip
            site.learner.position = lambda step, site=site: site.method.schedule_step(step)
            campaign.schedule_faults(site, calendar.jobs(i), faults, rng, scale)
            network.clock.spawn(partial(campaign.run_jobs, site, calendar.jobs(i), scale))
            sites.append(site)
        campaign.schedule_hub_restarts(network, calendar.end, faults, scale)
        network.clock.run(calendar.end, lambda: any(site.done for site in sites))
        if not (done := [site for site in sites if site.done]):
            raise SystemExit("the allocations have ended before the budget was spent")
        end, report = network.clock.now, audit_run([Path(folder)])
        assert network.hub is not None and network.hub.run.state is not None and report.ok, report.problems
        merged = fmean(state.tokens for state in network.hub.run.state.states)
    lost = sum((Counter(site.method.token_account.counts().lost) for site in sites if site.method), Counter())
    tokens = Result(
        sum(calendar.steps(end)) * step_tokens, 0.0, sum(site.trained for site in sites), merged, dict(lost)
    )
    return Finished(tokens, end, done[0].learner, sum(row.repeated for row in report.epochs))


def train_alone(seed: int, lr: float, batch_size: int, steps: int) -> float:
    """Return the held-out loss after training without an outer loop."""
    learner = CharacterModel(0, seed, lr, batch_size)
    learner.position = lambda step: step * SCHEDULE_STEPS / steps
    for step in range(1, steps + 1):
        learner.train(step)
    return learner.held_out_loss()


def report_tokens(calendar: Calendar) -> None:
    run = simulate(calendar, Reader)
    print(campaign.describe("decoupled", run.tokens))
    print(
        f"the budget was spent after {run.end / WEEK_S:.2f} weeks; {run.repeated} samples were repeated",
        flush=True,
    )


def report_loss(calendar: Calendar, steps: int, rates: Sequence[float], **settings: Any) -> None:
    scale, seed = steps / max(1.0, calendar.steps(calendar.end)[0]), calendar.seed
    calendar = Calendar(calendar.weeks, seed, scale)
    runs = {lr: simulate(calendar, partial(CharacterModel, seed=seed, lr=lr), **settings) for lr in rates}
    run, batch_size = runs[rates[0]], round(BATCH * sum(STEP_S[0] / step_s for step_s in STEP_S))
    parallel_steps = round(run.tokens.merged / (batch_size * SIZE.seq_len))
    alone_steps = round(calendar.steps(run.end)[0])
    arms = {
        "data parallel": (run.tokens.merged, {lr: train_alone(seed, lr, batch_size, parallel_steps) for lr in rates}),
        "three sites": (run.tokens.merged, {lr: each.learner.held_out_loss() for lr, each in runs.items()}),
        "largest site alone": (
            alone_steps * BATCH * SIZE.seq_len, {lr: train_alone(seed, lr, BATCH, alone_steps) for lr in rates},
        ),
    }  # fmt: skip
    baseline = min(arms["data parallel"][1].values())
    print(f"a job has {campaign.JOB_S * scale / STEP_S[0] / SYNC_EVERY:.0f} sync intervals")
    for name, (tokens, losses) in arms.items():
        best, tried = min(losses.values()), ", ".join(f"{loss:.4f} at {lr:g}" for lr, loss in losses.items())
        print(
            f"{name}: loss {best:.4f} ({best / baseline - 1:+.1%}) on {tokens:,.0f} tokens; {tried}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", choices=[[], "tokens", "loss"])
    parser.add_argument("--weeks", type=float, default=6.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=6000)
    parser.add_argument("--inner-lr", type=float, nargs="+", default=[0.005, 0.01, 0.02])
    parser.add_argument("--outer-lr", type=float, default=1.0)
    parser.add_argument("--momentum", type=float, default=0.2)
    parser.add_argument("--merge", default="mean")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    calendar, parts = Calendar(options.weeks, options.seed), options.parts or ("tokens", "loss")
    if "tokens" in parts:
        report_tokens(calendar)
    if "loss" in parts:
        outer = OuterConfig(lr=options.outer_lr, momentum=options.momentum)
        report_loss(
            calendar, options.steps, options.inner_lr, outer=outer, merge=MergeConfig(method=options.merge)
        )


if __name__ == "__main__":
    main()
