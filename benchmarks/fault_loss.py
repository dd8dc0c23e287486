"""Does training on during a peer's fault give a better model than waiting, in the same time?

    python -m benchmarks.fault_loss    # 4 minutes

Three equal islands of `diloco` train a character model of 19,456 parameters on the bundled text, with the default settings
and the production hub and client on a virtual clock. The seed determines the weights, the data order and the faults: an
island is killed, stopped at its walltime, frozen, hung or cut off, for 5 to 150 s. The learning rate decays with the time,
and both arms are evaluated on held-out text when that is over.

In the waiting arm, islands wait for every result, and a restarted one waits for its predecessor's heartbeat to time out.
"""

import argparse
import logging
import math
import random
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
from torch import nn

from harness.character_model import Replicas, initial_weights
from harness.character_text import KJV, Domain, read_domain
from harness.deployment import VirtualDeployment
from harness.links import Https
from harness.sites import LinkedSite
from harness.virtual_feed import LeasedFeed
from torchtitan_diloco.config.defaults import fill
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.fields import put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.semi_sync import session

ISLANDS, DIM, SEQ_LEN, BATCH, RATE = 3, 32, 32, 8, 0.008
ENDLESS = 10**9
FAULT_EVERY_S, FAULT_S = 100.0, (5.0, 150.0)


class Shape(NamedTuple):
    step_s: float
    seconds: float
    settings: dict[str, int]


SHAPES = {
    "One fragment, H = 20 steps of 1 s": Shape(1.0, 1000.0, {}),
    "Four fragments, overlap 3": Shape(1.0, 1000.0, {"semi_sync.fragments": 4, "semi_sync.overlap": 3}),
    "One fragment, steps of 0.25 s": Shape(0.25, 400.0, {}),
}


class Link(Https):
    heartbeat_s = 0.5


class Learner(LeasedFeed):
    """One island's model, optimizer and loader. ``text`` is a function, so that a checkpoint does not copy it."""

    def __init__(self, island: int, seed: int, text: Callable[[], Domain], rate: Callable[[], float]) -> None:
        super().__init__([Source.cut(12 * "a", len(text().training), shards=16, seed=seed)], BATCH, island)
        weights = initial_weights(DIM, 1, SEQ_LEN, seed)
        self.model = nn.ParameterDict({name: nn.Parameter(values) for name, values in weights.items()})
        self.optimizer = torch.optim.AdamW(self.model.parameters(), RATE, betas=(0.9, 0.95), fused=True)
        self.replica = Replica([self.model], [self.optimizer])
        self.text, self.rate = text, rate

    def train(self, step: int) -> int:
        _, ids, _ = self.next_batch()
        loss_of(dict(self.model), torch.from_numpy(self.text().training[ids])).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        (group,) = self.optimizer.param_groups
        group["lr"] *= self.rate()  # the method may have lowered the rate for a warm-up
        self.optimizer.step()
        self.optimizer.zero_grad()
        group["lr"] = RATE
        return BATCH * SEQ_LEN


def loss_of(weights: dict[str, torch.Tensor], samples: torch.Tensor) -> torch.Tensor:
    model = Replicas({}, 0)
    model.stacked, model.layers = {name: values[None] for name, values in weights.items()}, 1
    return model.losses(samples[None])[0]


def default_settings(shape: Shape) -> SemiSyncConfig:
    config = RunConfig()
    given = {"semi_sync.num_islands": ISLANDS, "transport.kind": "hub", "training.tokens": ENDLESS}
    for key, value in (given | shape.settings).items():
        put(config, key, value)
    fill([config], [given | shape.settings], {})
    return config.semi_sync


def run_chain(deployment: VirtualDeployment, site: LinkedSite) -> None:
    while True:
        deployment.run_job(site)
        deployment.clock.sleep(site.queued_until - deployment.clock.now)


def inject_faults(
    deployment: VirtualDeployment, sites: Sequence[LinkedSite], seed: int, until: float
) -> None:
    clock, rng = deployment.clock, random.Random(seed)

    def begin(kind: str, site: LinkedSite, seconds: float) -> None:
        process = deployment.process_of(site)
        if process.killed or process.frozen:
            return
        site.queued_until = clock.now + seconds
        if kind == "kill":
            deployment.kill(site)
        elif kind == "walltime":
            site.method.setup.drain.request("walltime")
        elif kind == "hang":
            site.hangs_until = clock.now + seconds
        else:
            clock.at(
                clock.now + seconds, clock.freeze(process) if kind == "freeze" else site.link.begin("outages")
            )

    at = FAULT_EVERY_S / 2
    while at < until:
        kind = rng.choice(["kill", "walltime", "hang", "freeze", "cut"])
        seconds = math.exp(rng.uniform(*map(math.log, FAULT_S)))
        clock.at(at, partial(begin, kind, rng.choice(sites), seconds))
        at += rng.expovariate(1 / FAULT_EVERY_S)


def train(shape: Shape, seed: int, text: Domain, *, waits: bool) -> tuple[float, int]:
    """Return the held-out loss of the hub's model at the end of the time, and its tokens."""
    with ExitStack() as stack:
        if waits:
            stack.enter_context(
                mock.patch.object(SemiSyncConfig, "trains_through_faults", return_value=False)
            )
            stack.enter_context(mock.patch.object(session, "folder_id", return_value=""))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        deployment = VirtualDeployment(stack, folder, random.Random(seed), links=ISLANDS * [(Link, 0.05)])
        deployment.poll_s, deployment.lease_s = 0.25, 60.0
        clock = deployment.clock
        stack.callback(clock.close)

        def rate() -> float:
            share = clock.now / shape.seconds
            return max(0.0, min(1.0, share / 0.02, (1 - share) / 0.2))

        sites = []
        for island in range(ISLANDS):
            link = deployment.link(island)
            site = LinkedSite(
                deployment, default_settings(shape), ENDLESS, link.island_config(),
                Learner(island, seed, lambda: text, rate), folder, shape.step_s, save_every=100,
                settings={"data.assignment": "elastic"}, tokens=ENDLESS, link=link,
            )  # fmt: skip
            sites.append(site)
            clock.spawn(partial(run_chain, deployment, site))
        inject_faults(deployment, sites, seed, shape.seconds)
        clock.run(shape.seconds)
        state = deployment.state()
        weights = initial_weights(DIM, 1, SEQ_LEN, seed)
        for fragment, held in zip(sites[0].method.loop.fragments, state.states, strict=True):
            for piece, values in fragment.views(held.anchor):
                weights[piece.spec.name][piece.start : piece.stop] = values
        return loss_of(weights, torch.from_numpy(text.held_out)).item(), state.merged_tokens


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    text = read_domain(KJV, SEQ_LEN)
    print(
        "| Run | Seed | Loss when waiting | Loss when training on | Ratio of the merged tokens |\n"
        + "|---" * 5
        + "|"
    )
    for name, shape in SHAPES.items():
        for seed in options.seeds:
            before, few = train(shape, seed, text, waits=True)
            after, many = train(shape, seed, text, waits=False)
            print(f"| {name} | {seed} | {before:.3f} | {after:.3f} | {many / few:.2f} |", flush=True)


if __name__ == "__main__":
    main()
