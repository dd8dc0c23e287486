"""One training run of the study."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from benchmarks.harness.virtual_hub import VirtualRun
from benchmarks.quality_study.islands import connected, semi_sync_config
from benchmarks.quality_study.model import Replicas, initial_weights
from benchmarks.quality_study.text import Domain, batches
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.island.replica import Replica

SLOW_STEP = 1.18  # step time of every second decoupled island, relative to the others


@dataclass(frozen=True)
class Size:
    """The scale of the study. ``batch`` counts the samples per step of all islands together."""

    dim: int = 32
    layers: int = 1
    seq_len: int = 16
    batch: int = 32
    steps: int = 1000
    sync_every: int = 20


def lr_factor(step: int, steps: int) -> float:
    """Warm up for 5% of the run, then decay linearly to zero."""
    return min(step / (0.05 * steps), (steps + 1 - step) / (0.95 * steps), 1.0)


class InnerLoop:
    """AdamW on one replica per island of ``data`` [steps, islands, samples, seq_len + 1]."""

    def __init__(self, weights: dict[str, torch.Tensor], data: torch.Tensor, lr: float) -> None:
        self.data, self.lr, self.tokens = data, lr, data[0, 0, :, 1:].numel()
        self.model = Replicas(weights, data.shape[1])
        self.optimizers = [
            torch.optim.AdamW(module.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True)
            for module in self.model.modules
        ]
        self.replicas = [Replica([m], [o]) for m, o in zip(self.model.modules, self.optimizers, strict=True)]

    def step(self, step: int) -> int:
        """Take inner step ``step``, counted from 1. Return the tokens per island."""
        self.model.backward(self.data[step - 1])
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = self.lr * lr_factor(step, len(self.data))
            optimizer.step()
        return self.tokens


def train(size: Size, domains: Sequence[Domain], settings: Mapping[str, Any], seed: int) -> float:
    """Return the final held-out loss in nats per character. The seed determines the initial weights and the batches.

    ``settings`` holds ``inner_lr`` and dotted [semi_sync] keys. With method "none", only the first island trains.
    """
    section = {"sync_every": size.sync_every, **settings}
    inner_lr = section.pop("inner_lr")
    config = semi_sync_config(section)
    count = 1 if config.traits.standalone else config.num_islands
    data = batches(domains, size.steps, size.batch, seed).unflatten(1, (config.num_islands, -1))[:, :count]
    weights = initial_weights(size.dim, size.layers, size.seq_len, seed)
    if config.traits.hub_clock:
        model = _train_decoupled(config, weights, data, inner_lr)
    else:
        model = _train_in_lockstep(config, weights, data, inner_lr, f"seed-{seed}")
    return model.evaluate(torch.cat([torch.from_numpy(domain.held_out) for domain in domains]))


def _train_in_lockstep(
    config: SemiSyncConfig, weights: dict[str, torch.Tensor], data: torch.Tensor, lr: float, run_id: str
) -> Replicas:
    loop = InnerLoop(weights, data, lr)
    with connected(config, loop.replicas, len(data), loop.tokens, run_id) as sync:
        for step in range(1, len(data) + 1):
            loop.step(step)
            sync(step)
    return loop.model


def _train_decoupled(
    config: SemiSyncConfig, weights: dict[str, torch.Tensor], data: torch.Tensor, lr: float
) -> Replicas:
    loops = [InnerLoop(weights, part, lr) for part in data.split(1, dim=1)]
    VirtualRun(
        config,
        len(data),
        [loop.replicas[0] for loop in loops],
        train=lambda island, step: loops[island].step(step),
        step_s=lambda island: SLOW_STEP if island % 2 else 1.0,
    ).run()
    return loops[0].model  # every island ends at the anchor
