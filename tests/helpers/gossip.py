"""Gossip islands with a toy model, whose inner steps are a pure function of island, step and parameters."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import GossipConfig
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.semi_sync import Setup, make_method
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.util.runtime import in_background

H = 2
BLOCKS = ("body", "head")
"""Of equal size. Only the head affects the logits."""


def config_of(islands: int, **gossip: Any) -> SemiSyncConfig:
    section = GossipConfig(**{"js_probe_every": 0} | gossip)
    return SemiSyncConfig(method="gossip", num_islands=islands, sync_every=H, gossip=section)


def inner_step(values: np.ndarray, island: int, step: int, curvature: float = 1.0) -> np.ndarray:
    """SGD with learning rate 0.1 on a quadratic, with standard normal gradient noise."""
    return values - 0.1 * (
        curvature * values + np.random.default_rng([island, step]).normal(size=values.shape)
    )


class Recorder(Trace):
    def __init__(self) -> None:
        super().__init__(None, 0, "")
        self.events: list[dict[str, Any]] = []

    def event(self, event: str, **fields: Any) -> None:
        self.events.append({"event": event, **fields})


class Island:
    """``before`` and ``after`` hold the parameters on either side of each step's exchange."""

    def __init__(
        self,
        number: int,
        config: SemiSyncConfig,
        make_mailbox: Any,
        steps: int,
        size: int = 64,
        name: str = "a",
        averaged: Sequence[str] = (),
        **setup: Any,
    ) -> None:
        self.number, self.steps, self.step, self.tokens, self.curvature = number, steps, 0, 1, 1.0
        self.flat = torch.full((2 * size,), 1.0 + number)
        model = nn.ParameterDict(dict(zip(BLOCKS, self.flat.split(size), strict=True)))
        self.before: dict[int, np.ndarray] = {}
        self.after: dict[int, np.ndarray] = {}
        self.hooks: dict[int, Callable[[], object]] = {}  # by step, called before its exchange
        group, self.trace = IslandGroup(), Recorder()
        self.setup = Setup(
            config, steps, number, name, 0.0, "run", group, IslandParameters([model], group, (), averaged), self.trace,
            DrainFlag(), make_transport=None, make_mailbox=make_mailbox, probe=lambda: self.flat[size:].view(8, -1).clone(),
            **setup,
        )  # fmt: skip
        self.method = make_method(self.setup)

    def run(self, until: int | None = None) -> None:
        try:
            self.step = self.method.join(self.step)
            while self.step < (until or self.steps):
                self.step = step = self.step + 1
                self.before[step] = inner_step(self.flat.numpy(), self.number, step, self.curvature)
                self.flat.copy_(torch.from_numpy(self.before[step]))
                self.hooks.get(step, int)()
                self.step = self.method.after_inner_step(step, self.tokens)
                self.after[step] = self.flat.numpy().copy()
        finally:
            self.method.leave("drain")

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.trace.events if event["event"] == kind]


def islands_of(
    config: SemiSyncConfig, steps: int, size: int = 64, mailbox: type = MemoryMailbox
) -> list[Island]:
    make_mailbox = partial(mailbox, Inbox())
    return [Island(number, config, make_mailbox, steps, size) for number in range(config.num_islands)]


def run_all(islands: Sequence[Island], until: int | None = None) -> Sequence[Island]:
    for future in [in_background(island.run, until) for island in islands]:
        future.result(timeout=HANG_S)
    return islands
