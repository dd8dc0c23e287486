"""Keep the parts of fused QKV weights, and of their moments, sharded while they are saved or loaded.

TorchTitan all-gathers a fused weight to split it into ``wq``, ``wk`` and ``wv``, and its checkpoint manager caches them.
Every GPU would hold the QKV weights of all layers in full.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed import tensor as dtensor
from torch.distributed.tensor import DTensor, Replicate, Shard

from torchtitan_diloco.island.staging import local_shard

QKV = ("wq", "wk", "wv")


def qkv_modules(model_parts: Iterable[nn.Module]) -> Iterator[tuple[str, Any]]:
    """Yield the modules that have a fused QKV projection, with their names. Not all of them share a class."""
    for part in model_parts:
        for name, module in part.named_modules():
            if "wqkv" in dict(module.named_children()):
                yield name, module


def keep_qkv_sharded(model_parts: Iterable[nn.Module]) -> None:
    """Shard each layer's parts right after the split, so that only one layer is unsharded at a time."""
    for _, module in qkv_modules(model_parts):
        module.register_state_dict_post_hook(_shard_parts)


def _shard_parts(module: nn.Module, state_dict: dict[str, Any], prefix: str, metadata: object) -> None:
    for key in (f"{prefix}{name}.weight" for name in QKV):
        part = state_dict.get(key)
        if isinstance(part, DTensor) and all(placement.is_replicate() for placement in part.placements):
            # By column: the Hugging Face adapters reshape rows into heads, and there may be fewer heads than ranks.
            state_dict[key] = part.redistribute(placements=[Shard(1)] * part.device_mesh.ndim)


def empty_part(fused: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
    """Allocate one part of ``fused``. It is sharded by row, as FSDP saves it, so that a rank reads few of the files."""
    if not isinstance(fused, DTensor):
        return fused.new_empty(shape)
    placements = [each if each.is_replicate() else Shard(0) for each in fused.placements]
    return dtensor.empty(*shape, dtype=fused.dtype, device_mesh=fused.device_mesh, placements=placements)


@torch.no_grad()
def fuse_qkv(parts: Sequence[torch.Tensor], head_dim: int, fused: torch.Tensor) -> None:
    """Write the parts into ``fused``, which has the rows of Q, K and V for one key/value head after another. Collective."""
    kv_heads = parts[1].shape[0] // head_dim
    by_head = [_placed(part, None).unflatten(0, (kv_heads, -1)) for part in parts]
    whole = torch.cat(by_head, 1).flatten(0, 1)
    local_shard(fused).copy_(local_shard(_placed(whole, getattr(fused, "placements", None))))


def _placed(tensor: torch.Tensor, placements: Any) -> torch.Tensor:
    """Redistribute a DTensor, by default to all ranks."""
    if not isinstance(tensor, DTensor):
        return tensor
    return tensor.redistribute(placements=placements or [Replicate()] * tensor.device_mesh.ndim)
