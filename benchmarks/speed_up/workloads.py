"""The batches, initial weights and schedule of each model, which all arms share."""

from collections.abc import Callable, Mapping
from functools import cache

import numpy as np
import torch

from benchmarks.speed_up.arms import Model
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.corpus import Samples
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import LRSchedulersContainer
from torchtitan_diloco.titan.model.scoring import Scorer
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
def batches(model: Model, seed: int, *, is_mixed: bool = True) -> torch.Tensor:
    """Return the batches that the islands of a run divide among them. No sample occurs twice.

    Unless ``is_mixed``, the batches take turns among a mixture's sources, so that an island's stride has only one source.
    """
    generator = np.random.default_rng(seed)
    size = model.config({}).training.local_batch_size
    turns = _turns(model)
    count = model.batches * size // len(turns)
    drawn = {}
    for source in dict.fromkeys(turns):
        samples, _ = _samples(model, source)
        ids = generator.choice(len(samples), count * turns.count(source), replace=False)
        drawn[source] = list(_read(samples, ids).short().split(count))
    by_turn = [drawn[source].pop(0).unflatten(0, (-1, size)) for source in turns]
    rows = torch.stack(by_turn, dim=1).flatten(0, 2)
    if is_mixed and len(turns) > 1:
        rows = rows[generator.permutation(len(rows))]
    return rows.unflatten(0, (model.batches, size))


@cache
def held_out(model: Model) -> torch.Tensor:
    """Return held-out samples in the proportions of the sources' weights."""
    turns = _turns(model)
    parts = []
    for source in dict.fromkeys(turns):
        _, samples = _samples(model, source)
        count = model.held_out_sequences * turns.count(source) // len(turns)
        parts.append(_read(samples, np.random.default_rng(0).permutation(len(samples))[:count]))
    return torch.cat(parts)


def _turns(model: Model) -> list[int]:
    """Return each source's index as often as its weight says. The weights must be whole numbers."""
    sources = model.config({}).data.sources
    return [index for index, source in enumerate(sources) for _ in range(int(source.weight))]


def _samples(model: Model, source: int) -> tuple[Samples, Samples]:
    """Return a source's samples for training, and the held-out ones."""
    config = model.config({})
    samples = open_samples(config.data.sources[source], config.model.hf_assets_path, config.training.seq_len)
    return split(samples, config.data.held_out)


def _read(samples: Samples, ids: np.ndarray) -> torch.Tensor:
    """Return [samples, 3, positions]: the inputs, positions and labels."""
    return torch.from_numpy(np.stack(samples.read(ids), axis=1))
