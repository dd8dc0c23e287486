"""What an experiment trains: a model, its data and its learning-rate schedule."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import torch

from harness.character_model import HEAD_DIM, Replicas, initial_weights
from harness.character_text import GCIDE, batches, read_domain
from harness.settings import run_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError


class Workload(ABC):
    """Subclasses are small and picklable, and load their data once per process."""

    @abstractmethod
    def describe(self) -> dict[str, Any]:
        """Return everything besides an arm's settings that determines a loss."""

    @abstractmethod
    def config(self, settings: Mapping[str, Any]) -> RunConfig:
        """Apply dotted TOML keys to the workload's configuration. Raises UserError."""

    @abstractmethod
    def replicas(self, config: RunConfig, count: int, seed: int) -> Replicas: ...

    @abstractmethod
    def batches(self, config: RunConfig, seed: int) -> torch.Tensor:
        """Return [steps, samples of all islands, ...], without repetition. Raises UserError."""

    @abstractmethod
    def held_out(self, config: RunConfig) -> torch.Tensor: ...

    @abstractmethod
    def schedule(self, config: RunConfig) -> Callable[[int], float]:
        """Return the factor of the inner learning rate as a function of the step, counted from 1."""


def lr_factor(step: int, steps: int) -> float:
    """Warm up for 5% of the run, then decay linearly to zero."""
    return min(step / (0.05 * steps), (steps + 1 - step) / (0.95 * steps), 1.0)


@dataclass(frozen=True)
class Size:
    """The scale of the character model. ``batch`` counts the samples per step of all islands together."""

    dim: int = 32
    layers: int = 1
    seq_len: int = 16
    batch: int = 32
    steps: int = 1000
    sync_every: int = 20

    def __post_init__(self) -> None:
        if self.dim % HEAD_DIM:
            raise UserError(f"--dim must be a multiple of {HEAD_DIM}")


_domain = cache(read_domain)


@dataclass(frozen=True)
class Characters(Workload):
    """The small character model. The islands are divided equally among the gzipped ``texts``."""

    size: Size = field(default_factory=Size)
    texts: tuple[Path, ...] = (GCIDE,)

    def describe(self) -> dict[str, Any]:
        return asdict(self.size) | {"texts": [text.name for text in self.texts]}

    def config(self, settings: Mapping[str, Any]) -> RunConfig:
        size = self.size
        shape = {"training.steps": size.steps, "training.seq_len": size.seq_len}
        # The harness supplies its own transport; the hub is named because the outer loops all accept it.
        return run_config(
            {"transport.kind": "hub", "semi_sync.sync_every": size.sync_every} | shape | settings
        )

    def replicas(self, config: RunConfig, count: int, seed: int) -> Replicas:
        return Replicas(initial_weights(self.size.dim, self.size.layers, self.size.seq_len, seed), count)

    def batches(self, config: RunConfig, seed: int) -> torch.Tensor:
        domains = [_domain(text, self.size.seq_len) for text in self.texts]
        return batches(domains, self.size.steps, self.size.batch, seed)

    def held_out(self, config: RunConfig) -> torch.Tensor:
        return torch.cat([torch.from_numpy(_domain(text, self.size.seq_len).held_out) for text in self.texts])

    def schedule(self, config: RunConfig) -> Callable[[int], float]:
        return lambda step: lr_factor(step, self.size.steps)
