"""Canonical names and shapes of a model's tensors, used in exchanges and checkpoints.

They are those of TorchTitan 0.3. Version 0.4 renames some modules and stacks the gate and up projections as ``w13``.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.titan.utils import canonical_fqn
from torchtitan_diloco.util.versions import TITAN_03

_EXPERTS = {"w13.weight": ("w1_EFD", "w3_EFD"), "w2.weight": ("w2_EDF",)}
_GPT_OSS_EXPERTS = {
    "w13.weight": ("mlp1_weight_EGD",),
    "w13.bias": ("mlp1_bias_EG",),
    "w2.weight": ("mlp2_weight_EDF",),
    "w2.bias": ("mlp2_bias_ED",),
}


@dataclass(frozen=True, slots=True, eq=False)
class CanonicalTensor:
    """One canonical tensor within a parameter or buffer. The methods also take tensors like it, such as its moments."""

    name: str
    source_name: str
    source: torch.Tensor
    stacked: int | None = None
    """Dimension of ``source`` that separates the gate and up projections."""
    half: int | None = None
    """Index in that dimension; None if the canonical tensor interleaves the rows of both."""

    def view(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a writable view of this rank's shard, in canonical order. Interleaving adds a dimension of size 2."""
        with torch.no_grad():
            shard = local_shard(tensor).detach()
        if self.stacked is None:
            return shard
        if self.half is None:
            return shard.transpose(self.stacked, self.stacked + 1)
        return shard.select(self.stacked, self.half)

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the canonical tensor, without communication. Only interleaving copies."""
        if (dim := self.stacked) is None:
            return tensor
        shard = self.view(tensor)
        if self.half is None:
            shard = shard.flatten(dim, dim + 1)
        if not isinstance(tensor, DTensor):
            return shard
        whole = self.of(torch.empty(tensor.shape, device="meta")).contiguous()
        placements = [_without_dimension(placement, dim) for placement in tensor.placements]
        for placement, ranks in zip(placements, tensor.device_mesh.shape, strict=True):
            if self.half is None and placement.is_shard(dim) and tensor.shape[dim + 1] % ranks:
                raise UserError(
                    f"parallelism: {ranks} ranks cannot share the {tensor.shape[dim + 1]} rows of {self.source_name} "
                    "evenly; change data_parallel_shard_degree or expert_parallel_degree"
                )
        # ``from_local`` would move an offloaded shard to the mesh's device.
        blank = torch.empty_like(shard, device="meta")
        like = DTensor.from_local(
            blank, tensor.device_mesh, placements, shape=whole.shape, stride=whole.stride()
        )
        return DTensor(shard, like._spec, requires_grad=False)

    def write(self, tensor: torch.Tensor, values: torch.Tensor) -> None:
        """Copy ``values``, sharded like the result of `of`, into ``tensor``."""
        view = self.view(tensor)
        view.copy_(local_shard(values).view_as(view))


def model_parameters(model_parts: Iterable[nn.Module]) -> Iterator[nn.Parameter]:
    """Yield the parameters of this rank's pipeline stages."""
    for part in model_parts:
        yield from part.parameters()


def modules_of_type[M](model_parts: Iterable[nn.Module], kind: type[M]) -> list[M]:
    """List the modules of one class in this rank's pipeline stages."""
    return [module for part in model_parts for module in part.modules() if isinstance(module, kind)]


def model_tensors(model_parts: Iterable[nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the parameters and persistent float buffers, as the installed TorchTitan names them."""
    for part in model_parts:
        for name, parameter in part.named_parameters():
            yield canonical_fqn(name), parameter
        for name, (module, attribute) in buffer_owners([part]).items():
            yield name, getattr(module, attribute)


def buffer_owners(model_parts: Iterable[nn.Module]) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and the attribute of each buffer in `model_tensors`."""
    owners = {}
    for part in model_parts:
        for module_name, module in part.named_modules():
            for name, buffer in module._buffers.items():
                transient = name in module._non_persistent_buffers_set
                if buffer is not None and not transient and buffer.is_floating_point():
                    owners[canonical_fqn(f"{module_name}.{name}" if module_name else name)] = module, name
    return owners


def canonical_layout(model_parts: Iterable[nn.Module]) -> Iterator[CanonicalTensor]:
    """Locate the canonical tensors in `model_tensors`."""
    for part in model_parts:
        for name, tensor in model_tensors([part]):
            yield from (
                [CanonicalTensor(name, name, tensor)] if TITAN_03 else _canonical_parts(part, name, tensor)
            )


def buffer_names(model_parts: Iterable[nn.Module]) -> list[str]:
    """List the canonical names of this rank's persistent float buffers."""
    return [t.name for t in canonical_layout(model_parts) if not isinstance(t.source, nn.Parameter)]


def _canonical_parts(part: nn.Module, name: str, tensor: torch.Tensor) -> Iterator[CanonicalTensor]:
    renamed = re.sub(
        r"\bfeed_forward\.(?=router\.|routed_experts\.|shared_experts\.|expert_bias)", "moe.", name
    )
    renamed = renamed.replace("inner_attention.wkv_b", "wkv_b")
    names, stacked = [renamed], None
    if found := re.fullmatch(r"(.*\.)(w13|w2)\.(weight|bias)", renamed):
        prefix, linear, kind = found.groups()
        module = part.get_submodule(name.rpartition(".")[0])
        fused = getattr(module, "num_linears", 1) == 2
        experts: Any = _GPT_OSS_EXPERTS if getattr(module, "bias", None) is not None else _EXPERTS
        if prefix.endswith("routed_experts.") and fused == (linear == "w13"):
            names = [f"{prefix}inner_experts.{leaf}" for leaf in experts[f"{linear}.{kind}"]]
            stacked = 1 if fused else None
        elif fused:
            names, stacked = [f"{prefix}w1.{kind}", f"{prefix}w3.{kind}"], 0
    for half, canonical in enumerate(names):
        yield CanonicalTensor(canonical, name, tensor, stacked, half if len(names) == 2 else None)


def _without_dimension(placement: Any, dim: int) -> Any:
    sharded = getattr(placement, "dim", -1)
    assert sharded != dim, "TorchTitan shards the rows of stacked projections"
    if sharded < dim:
        return placement
    if isinstance(placement, _StridedShard):
        return _StridedShard(sharded - 1, split_factor=placement.split_factor)
    return Shard(sharded - 1)
