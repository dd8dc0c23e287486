"""Keep the parts of fused QKV weights sharded in a model's state dict.

TorchTitan all-gathers a fused weight to split it into ``wq``, ``wk`` and ``wv``, and its checkpoint manager caches them.
Every GPU would hold the QKV weights of all layers in full.
"""

from collections.abc import Iterable
from typing import Any

from torch import nn
from torch.distributed.tensor import DTensor, Shard


def keep_qkv_sharded(model_parts: Iterable[nn.Module]) -> None:
    """Shard each layer's parts right after the split, so that only one layer is unsharded at a time."""
    for part in model_parts:
        for module in part.modules():
            if "wqkv" in dict(module.named_children()):
                module.register_state_dict_post_hook(_shard_parts)


def _shard_parts(module: nn.Module, state_dict: dict[str, Any], prefix: str, metadata: object) -> None:
    for key in (f"{prefix}{name}.weight" for name in ("wq", "wk", "wv")):
        part = state_dict.get(key)
        if isinstance(part, DTensor) and all(placement.is_replicate() for placement in part.placements):
            # By column: the Hugging Face adapters reshape rows into heads, and there may be fewer heads than ranks.
            state_dict[key] = part.redistribute(placements=[Shard(1)] * part.device_mesh.ndim)
