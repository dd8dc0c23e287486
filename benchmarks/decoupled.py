"""Compare the quorum and the grace window of Decoupled DiLoCo by held-out loss, on a virtual clock.

    python -m benchmarks.decoupled

Eight islands train the quality study's character model, with P = H = 24 and an overlap of 2. Four of them are 18% slower, and
every step has 10% of jitter. K is the quorum.
"""

import argparse
import random
from dataclasses import replace
from functools import partial

import torch

from benchmarks.harness.virtual_hub import VirtualRun
from benchmarks.quality_study.model import Replicas, initial_weights
from benchmarks.quality_study.text import KJV, Domain, batches, read_domain
from benchmarks.quality_study.workload import lr_factor
from torchtitan_diloco.config.schema.decoupled import DecoupledConfig
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.outer import OuterConfig
from torchtitan_diloco.island.replica import Replica

ISLANDS, SEQ_LEN, BATCH, INNER_LR = 8, 16, 4, 1e-2
SLOW, JITTER = 1.18, 0.1
PAPER = SemiSyncConfig(num_islands=ISLANDS, sync_every=24, fragments=24, overlap=2)
ARMS = {
    "K = 1, grace": DecoupledConfig(),
    "K = 1, no grace": DecoupledConfig(grace=0.0),
    "K = 8": DecoupledConfig(quorum=ISLANDS),
    "K = 1, grace, overwrite": DecoupledConfig(apply="overwrite", staleness_discount=0.0),
}


class Learners:
    """One character model and AdamW per island."""

    def __init__(self, text: Domain, steps: int, seed: int) -> None:
        self.text, self.steps, self.tokens = text, steps, 0
        self.models = [Replicas(initial_weights(32, 1, SEQ_LEN, seed), 1) for _ in range(ISLANDS)]
        adamw = partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        self.replicas = [Replica(m.modules, [adamw(m.modules[0].parameters())]) for m in self.models]
        self.data = [iter(part) for part in batches([text], steps, ISLANDS * BATCH, seed).split(BATCH, 1)]

    def train(self, island: int, step: int) -> int:
        self.models[island].backward(next(self.data[island])[None])
        (optimizer,) = self.replicas[island].optimizers
        optimizer.param_groups[0]["lr"] = INNER_LR * lr_factor(step, self.steps)
        optimizer.step()
        self.tokens += BATCH * SEQ_LEN
        return BATCH * SEQ_LEN

    def __str__(self) -> str:
        loss = self.models[0].evaluate(torch.from_numpy(self.text.held_out))
        return f"{self.tokens} tokens, held-out loss {loss:.4f}"


def compare(steps: int, seed: int, outer: OuterConfig) -> None:
    text = read_domain(KJV, SEQ_LEN)
    for name, options in ARMS.items():
        learners, noise = Learners(text, steps, seed), random.Random(seed)
        step_s = lambda i, noise=noise: (SLOW if i % 2 else 1.0) * noise.uniform(1 - JITTER, 1 + JITTER)
        config = replace(PAPER, outer=outer, method="decoupled", decoupled=options)
        run = VirtualRun(config, steps, learners.replicas, learners.train, step_s).run()
        print(
            f"{name}: {run.participants:.2f} participants, training {run.goodput:.1%}, {learners}", flush=True
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=240)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=1.0, help="outer learning rate")
    parser.add_argument("--momentum", type=float, default=0.5, help="outer momentum")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    compare(arguments.steps, arguments.seed, OuterConfig(lr=arguments.lr, momentum=arguments.momentum))


if __name__ == "__main__":
    main()
