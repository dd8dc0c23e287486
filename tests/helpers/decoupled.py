"""A toy training problem for tests of the decoupled method."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import DecoupledConfig
from torchtitan_diloco.island.replica import Replica

WIDTH = 16


def config_of(islands: int, options: Mapping[str, Any] | None = None, **settings: Any) -> SemiSyncConfig:
    settings = {"sync_every": 8, "fragments": 2, "overlap": 2, **settings}
    decoupled = DecoupledConfig(**(options or {}))
    return SemiSyncConfig(method="decoupled", num_islands=islands, decoupled=decoupled, **settings)


class Toy:
    """One tensor per fragment, pulled towards a target that depends on island and step. Also its own data feed."""

    placed = True

    def __init__(self, island: int, fragments: int = 2) -> None:
        self.island, self.trained = island, 0
        self.model = nn.ParameterList(torch.zeros(WIDTH) for _ in range(fragments))
        self.replica = Replica([self.model], [])
        self._positions: dict[str, int] = {}

    @torch.no_grad()
    def train(self, step: int) -> int:
        """Take an inner step and return its tokens."""
        target = torch.sin(torch.arange(WIDTH) * (self.island + 1.0) + step)
        for weight in self.model:
            weight.lerp_(target, 0.1)
        self._positions = {name: position + 1 for name, position in self._positions.items()}
        self.trained += 1
        return 10 * (self.island + 1)

    def values(self) -> torch.Tensor:
        return torch.stack(list(self.model)).detach()

    def holds(self) -> dict[str, str]:
        return {"toy": "0-2"}

    def positions(self) -> dict[str, int]:
        return dict(self._positions)

    def assign(self, positions: Mapping[str, int]) -> None:
        self._positions = dict(positions)

    def describe(self) -> dict[str, Any]:
        return {"seed": 0, "sources": {"toy": {"path": "toy", "samples": 300_000, "shards": 3}}}
