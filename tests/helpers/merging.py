"""A toy island for tests of merge rules: the production method and a real AdamW, with synthetic gradients.

``python -m tests.helpers.merging FOLDER TRANSPORT_JSON LIGHTHOUSE KILL_AT`` runs island 1 of ``all_features``.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    MergeConfig,
    MergeGroup,
    OptimizerStateConfig,
    OuterConfig,
)
from torchtitan_diloco.config.validation.consistency import agreement
from torchtitan_diloco.exchange import make_transport
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.digest import digest
from torchtitan_diloco.semi_sync import Setup
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.store.events import Trace

STEPS = 24

SHAPES = {
    "mean": (61, 7),
    "rda": (301, 129),
    "iso_c": (2, 45, 67),
    "iso_c_fast": (40, 23),
    "ties": (33, 5),
    "dare": (99,),
    "fisher": (9, 13),
}
"""Parameters are named after the rule that ``all_features`` gives them."""


def all_features(islands: int = 2, wire: str = "int8") -> SemiSyncConfig:
    groups = [
        MergeGroup(match=f"^{name}_w", method=name, lr_factor=1 - i / 10) for i, name in enumerate(SHAPES)
    ]
    return SemiSyncConfig(
        sync_every=4, fragments=2, overlap=1, num_islands=islands,
        outer=OuterConfig(name="adamw", lr=0.01),
        merge=MergeConfig(rules=groups, consensus=True, iso_c_block=8),
        codec=CodecConfig(wire=wire, error_feedback=wire != "fp32"),
        optimizer_state=OptimizerStateConfig(exp_avg=1, exp_avg_sq=2),
    )  # fmt: skip


class ToyIsland:
    """Gradients depend only on the island and the step. Only island 0 trains the first row of each parameter."""

    def __init__(
        self, island: int, config: SemiSyncConfig, folder: Path, transport: Callable[..., Any]
    ) -> None:
        self.island, self.step, self.folder = island, 0, folder / f"island-{island}"
        self.model = nn.ParameterDict({f"{name}_w": torch.zeros(shape) for name, shape in SHAPES.items()})
        self.model.register_buffer("expert_bias", torch.zeros(3))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01, betas=(0.9, 0.95))
        run, group, incarnation = RunConfig(semi_sync=config), IslandGroup(), f"t{time.time_ns()}"
        run.training.steps, run.model.hf_assets_path = STEPS, "bundled:bpe2048"
        setup = Setup(
            config, STEPS, island, incarnation, time.time(), "run", group, IslandParameters([self.model], group),
            Trace(self.folder, island, incarnation), DrainFlag(), transport, settings=agreement(run),
            replica=Replica([self.model], [self.optimizer]),
        )  # fmt: skip
        self.method = DiLoCo(setup)

    def join(self) -> None:
        self.step = self.method.join(self.step)

    def inner_step(self) -> None:
        generator = torch.Generator().manual_seed(1000 * self.island + self.step)
        for parameter in self.model.parameters():
            parameter.grad = torch.randn(parameter.shape, generator=generator)
            parameter.grad[0] *= self.island == 0
        self.optimizer.step()
        self.step = self.method.setup.trace.step = self.step + 1

    def train(self, until: int = STEPS) -> None:
        while self.step < until:
            self.inner_step()
            self.step = self.method.after_inner_step(self.step, 16)

    def moment(self, name: str) -> torch.Tensor:
        return torch.cat([self.optimizer.state[p][name].flatten() for p in self.model.parameters()])

    def digests(self) -> dict[str, str]:
        assert self.method.outer is not None
        return {name: digest(tensor) for name, tensor in self.method.outer.tensors().items()}


def networked(island: int, folder: Path, transport: dict[str, Any], lighthouse: str) -> ToyIsland:
    sections = IslandConfig(id=island), LighthouseConfig(address=lighthouse), TransportConfig(**transport)
    # Quantization would hide differences in the last bit.
    config = all_features(wire="fp32" if lighthouse else "int8")
    return ToyIsland(island, config, folder, partial(make_transport, *sections))


def main(folder: str, transport: str, lighthouse: str, kill_at: str) -> None:
    island = networked(1, Path(folder), json.loads(transport), lighthouse)
    island.join()
    print("joined", flush=True)
    island.train(int(kill_at) or STEPS)
    if int(kill_at):
        os.kill(os.getpid(), signal.SIGKILL)
    print(json.dumps(island.digests()), flush=True)
    island.method.leave("done")


if __name__ == "__main__":
    main(*sys.argv[1:])
