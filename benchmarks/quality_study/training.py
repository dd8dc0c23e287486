"""One training run of the study."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from benchmarks.quality_study.islands import connected, semi_sync_config
from benchmarks.quality_study.model import Replicas, initial_weights
from benchmarks.quality_study.text import Domain, batches
from torchtitan_diloco.island.replica import Replica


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


def train(size: Size, domains: Sequence[Domain], settings: Mapping[str, Any], seed: int) -> float:
    """Return the final held-out loss in nats per character. The seed determines the initial weights and the batches.

    ``settings`` holds ``inner_lr`` and dotted [semi_sync] keys. With method "none", only the first island trains.
    """
    section = {"sync_every": size.sync_every, **settings}
    inner_lr = section.pop("inner_lr")
    config = semi_sync_config(section)
    count = 1 if config.traits.standalone else config.num_islands
    data = batches(domains, size.steps, size.batch, seed).unflatten(1, (config.num_islands, -1))[:, :count]
    model = Replicas(initial_weights(size.dim, size.layers, size.seq_len, seed), count)
    optimizers = [
        torch.optim.AdamW(module.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        for module in model.modules
    ]
    replicas = [Replica([m], [o]) for m, o in zip(model.modules, optimizers, strict=True)]
    with connected(config, replicas, size.steps, data.shape[2] * size.seq_len, f"seed-{seed}") as sync:
        for step, tokens in enumerate(data, 1):
            model.backward(tokens)
            for optimizer in optimizers:
                optimizer.param_groups[0]["lr"] = inner_lr * lr_factor(step, size.steps)
                optimizer.step()
            sync(step)
    return model.evaluate(torch.cat([torch.from_numpy(domain.held_out) for domain in domains]))
