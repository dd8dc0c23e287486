"""The batches, initial weights and schedule of each model, which all arms share."""

from collections.abc import Callable, Mapping
from functools import cache

import numpy as np
import torch

from benchmarks.speed_up.arms import Model
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Samples, open_samples
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import LRSchedulersContainer
from torchtitan_diloco.titan.scoring import Scorer
from torchtitan_diloco.titan.sections import from_section

Weights = Mapping[str, torch.Tensor]
"""Parameters by canonical name."""


def titan_model(config: RunConfig, seed: int) -> torch.nn.Module:
    """Build and initialize the trainer's model."""
    cpu.install()
    torch.manual_seed(seed)
    return Scorer(config, [])._model.cpu()


@cache
def initial(model: Model, seed: int) -> Weights:
    llama = titan_model(model.config({}), seed)
    return {name: tensor.detach() for name, tensor in canonical_tensors([llama])}


def schedule(config: RunConfig) -> Callable[[int], float]:
    """Return the trainer's factor of the inner learning rate as a function of the step, counted from 1."""
    optimizer = torch.optim.SGD([torch.zeros(1)])
    section = from_section(LRSchedulersContainer.Config, config.lr_scheduler)
    (scheduler,) = section.build(optimizers=[optimizer], training_steps=config.training.steps).schedulers
    return lambda step: scheduler.lr_lambdas[0](step - 1)


@cache
def batches(model: Model, seed: int) -> torch.Tensor:
    """Return the batches that the islands of a run divide among them. No sample occurs twice."""
    samples, _ = _samples(model)
    count = model.batches * model.config({}).training.local_batch_size
    ids = np.random.default_rng(seed).choice(len(samples), count, replace=False)
    return _read(samples, ids).unflatten(0, (model.batches, -1)).short()


@cache
def held_out(model: Model) -> torch.Tensor:
    _, samples = _samples(model)
    return _read(samples, np.random.default_rng(0).permutation(len(samples))[: model.held_out_sequences])


def _samples(model: Model) -> tuple[Samples, Samples]:
    """Return the samples for training, and the held-out ones."""
    config = model.config({})
    samples = open_samples(config.data.sources[0], config.model.hf_assets_path, config.training.seq_len)
    return split(samples, config.data.held_out)


def _read(samples: Samples, ids: np.ndarray) -> torch.Tensor:
    """Return [samples, 3, positions]: the inputs, positions and labels."""
    return torch.from_numpy(np.stack(samples.read(ids), axis=1))
