"""An island on the in-memory network whose inner step adds a constant, for scheduling tests."""

from functools import partial
from pathlib import Path

import torch
from torch import nn

from tests.golden.turns import Turns, TurnsTransport
from tests.helpers.methods import method_of
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo


class Pacer:
    """An island that has not joined yet. ``own`` overrides the run's sync interval."""

    def __init__(
        self,
        number: int,
        turns: Turns,
        folder: Path,
        config: SemiSyncConfig,
        *,
        steps: int,
        own: int | None = None,
        incarnation: str = "first",
        transport: type[TurnsTransport] = TurnsTransport,
    ) -> None:
        self.number, self.folder = number, folder
        self.model = nn.Linear(3, config.fragments, bias=False)
        with torch.no_grad():
            self.model.weight.zero_()
        self.method: DiLoCo = method_of(
            self.model,
            config,
            folder,
            partial(transport, net=turns.net, turns=turns),
            island=number,
            steps=steps,
            sync_every=own,
            incarnation=incarnation,
        )
        self.step = 0

    @torch.no_grad()
    def train(self, until: int) -> None:
        while self.step < until:
            self.model.weight.add_(1.0 + self.number)
            self.step = self.method.after_inner_step(self.step + 1, 10)
