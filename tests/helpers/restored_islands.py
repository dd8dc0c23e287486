"""Islands on the in-memory network with synthetic states, as if restored from checkpoints after some slots."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from harness.events import events
from tests.golden.turns import Turns, TurnsTransport
from tests.helpers.methods import method_of
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.memory import MemoryNet
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

SIZE = 6
BOTH = (0, 1)


class Bare(nn.Module):
    """A model with only parameters, named ``w0``, ``w1`` and so on."""

    def __init__(self, value: float, fragments: int) -> None:
        super().__init__()
        for i in range(fragments):
            self.register_parameter(f"w{i}", nn.Parameter(torch.full((SIZE,), value)))


def go_on(
    state: OuterState, slots: int, tokens: int, islands: tuple[int, ...] = BOTH, delta: float = 0.01
) -> None:
    """Commit the given number of additional slots."""
    for slot in range(state.slot, state.slot + slots):
        fragment = slot % len(state.states)
        size = state.fragments[fragment].numel
        advance = state.outer_step(fragment, slot)(Merged.of(torch.full((size,), delta)))
        state.commit(slot, fragment, advance, list(islands), tokens, {}, {i: {} for i in islands})


@dataclass
class Learner:
    """An island incarnation with H = 1. Each inner step adds ``drift`` to all parameters and counts ``tokens`` tokens."""

    island: int
    folder: Path
    turns: Turns
    value: float = 0.0
    tokens: int = 10
    drift: float = 0.5
    incarnation: str = "first"
    config: SemiSyncConfig = field(default_factory=lambda: SemiSyncConfig(sync_every=1, num_islands=2))
    steps_of_run: int = 100_000
    step: int = 0
    steps: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.model = Bare(self.value, self.config.fragments)
        transport = partial(TurnsTransport, net=self.turns.net, turns=self.turns)
        self.method: DiLoCo = method_of(
            self.model,
            self.config,
            self.folder,
            transport,
            island=self.island,
            steps=self.steps_of_run,
            incarnation=self.incarnation,
        )

    def fresh(self) -> OuterState:
        fragments = self.method.loop.fragments
        return self.method.run_entry.gateway.initial_state(
            [torch.full((f.numel,), self.value) for f in fragments]
        )

    def restore(self, state: OuterState) -> None:
        """Restore this state and set the weights to its anchors."""
        self.method.loop.session.outer = state.copy()
        for fragment, held in zip(self.method.loop.fragments, state.states, strict=True):
            self.method.loop.parameters.scatter(fragment, held.anchor)
        self.method.loop.next_slot = state.slot
        self.step = state.slot * self.config.sync_every // self.config.fragments

    def join(self) -> None:
        self.step = self.method.join(self.step)

    @torch.no_grad()
    def train(self, until: int) -> None:
        """Run inner steps up to step ``until``."""
        while self.step < until:
            for parameter in self.model.parameters():
                parameter.add_(self.drift)
            self.steps.append(self.step + 1)
            self.step = self.method.after_inner_step(self.step + 1, self.tokens)

    @property
    def outer(self) -> OuterState:
        assert self.method.outer is not None
        return self.method.outer

    @property
    def transport(self) -> TurnsTransport:
        assert isinstance(self.method.loop.session.transport, TurnsTransport)
        return self.method.loop.session.transport

    def events(self, kind: str) -> list[dict[str, Any]]:
        written = events(self.folder / f"island-{self.island}", kind)
        return [event for event in written if event["incarnation"] == self.incarnation]

    def forks(self) -> list[Path]:
        """Return the archived divergent histories."""
        return sorted((self.folder / f"island-{self.island}").glob("forks/*"))

    def move(self, turns: Turns) -> None:
        """Move to another network, where only that network's islands are reachable."""
        node = self.transport
        node.net.nodes.pop(self.island, None)
        node.net.renew()
        node.net.run(1.0)
        node.net = node.turns.net if node.turns is turns else turns.net
        node.turns = turns
        turns.net.nodes[self.island] = node
        turns.net.renew()
        turns.net.run(1.0)


def sides_of_a_fork(folder: Path, turns: Turns) -> list[Learner]:
    """Build diverged islands with two fragments: 1 and 2 lead in total tokens, but 0 leads in the fragment sent next."""
    config = SemiSyncConfig(sync_every=2, fragments=2, num_islands=3, found="any")
    learners = [Learner(i, folder, turns, config=config) for i in range(3)]
    common = learners[0].fresh()
    go_on(common, 2, tokens=10)
    for learner in learners:
        state = common.copy()
        for tokens in (10, 5000) if learner.island else (500, 10):
            go_on(state, 1, tokens, islands=(1, 2) if learner.island else (0,))
        learner.restore(state)
    return learners


def network() -> Turns:
    """Create a network whose epoch names are unique across networks."""
    turns = Turns(MemoryNet())
    turns.net._epochs = itertools.count(1000 * next(_NETWORKS))
    return turns


_NETWORKS = itertools.count()


def together(turns: Turns, *calls: Callable[[], None]) -> None:
    turns.run(list(calls))
