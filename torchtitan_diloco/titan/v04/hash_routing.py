"""DeepSeek V4's hash routing. Its tables of integers are never exchanged, so all islands must have the same ones."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
import xxhash
from torch import nn
from torchtitan.config.override import derive
from torchtitan.models.common.moe import MoE
from torchtitan.models.deepseek_v4.moe import DeepSeekV4Router

from torchtitan_diloco.island.checkpoint_staging import local
from torchtitan_diloco.island.tensors import modules_of_type
from torchtitan_diloco.outer.spec import HASH_ROUTING


class SeededRouter(DeepSeekV4Router):
    """Draws its table on the CPU from the layer's number, where TorchTitan uses the island's seed and device."""

    @dataclass(kw_only=True, slots=True)
    class Config(DeepSeekV4Router.Config):
        """TorchTitan's own fields."""

    def _init_self_buffers(self, *, buffer_device: torch.device | None = None) -> None:
        super()._init_self_buffers(buffer_device=buffer_device)
        if self.hash:
            generator = torch.Generator().manual_seed(self.layer_id)
            for rows in self.tid2eid.split(8192):
                scores = torch.rand(
                    len(rows), self.num_experts, generator=generator, dtype=torch.float64, device="cpu"
                )
                rows.copy_(scores.topk(self.top_k).indices)


def seed_tables(model: Any) -> None:
    """Replace the routers in a model's config."""
    for _, moe, *_ in model.traverse(MoE.Config, recurse=True):
        if type(moe.router) is DeepSeekV4Router.Config:
            moe.router = derive(moe.router, SeededRouter.Config)


def agreement(model_parts: Iterable[nn.Module]) -> dict[str, str]:
    """Return a checksum of the tables for islands to compare, or nothing if the model has none."""
    tables = [router.tid2eid for router in modules_of_type(model_parts, DeepSeekV4Router) if router.hash]
    data = b"".join(local(table).cpu().numpy().tobytes() for table in tables)
    return {HASH_ROUTING: xxhash.xxh3_64_hexdigest(data)} if tables else {}
