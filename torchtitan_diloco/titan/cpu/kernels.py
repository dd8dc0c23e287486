"""Attention and model settings for the CPU. Shapes: T tokens, H heads, K and V head sizes."""

from bisect import bisect_right
from dataclasses import dataclass
from typing import Any

import spmd_types as spmd
import torch
from torchtitan.distributed.parallelism_context import MeshAxisName
from torchtitan.distributed.spmd_types import spmd_mesh_group
from torchtitan.models.base.module import Module
from torchtitan.models.common.attention import FlexInnerAttention, InnerAttention, VarlenInnerAttention
from torchtitan.models.common.attention.cp_attention import CPInnerAttention
from torchtitan.models.common.attention.mla import MLAAttention
from torchtitan.models.common.linear.async_linear import AsyncColumnParallelLinear
from torchtitan.quantization.utils import has_quantization

from torchtitan_diloco.titan.cpu.sdpa import OutTransform, masked_attention
from torchtitan_diloco.titan.inner_optim import implementation_of
from torchtitan_diloco.titan.installed import internals, settings
from torchtitan_diloco.titan.model.flavors import configs_in
from torchtitan_diloco.titan.own_code.classes import is_own


class DocumentMasks:
    """Causal masks for runs of whole documents. One mask for the microbatch would be quadratic in the batch size."""

    def __init__(self, positions_T: torch.Tensor, length: int) -> None:
        starts = positions_T == 0
        document = starts.cumsum(0)
        bounds = [*starts.nonzero().flatten().tolist(), len(starts)]
        self.masks: list[torch.Tensor] = []
        begin = 0
        while begin < len(starts):
            end = bounds[max(bisect_right(bounds, begin + length) - 1, bisect_right(bounds, begin))]
            self.masks.append((document[begin:end, None] == document[begin:end]).tril())
            begin = end


class DocSDPA(InnerAttention):
    """Replaces flex and varlen attention, which cannot train on the CPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        window: int = 0
        """Tokens that a query sees, including itself; 0 = its whole document."""

        @property
        def is_full_attention(self) -> bool:
            return not self.window

        def build_attention_metadata(
            self, positions: torch.Tensor, *, max_context_length: int | None = None, **_: Any
        ) -> DocumentMasks:
            return DocumentMasks(positions, max_context_length or len(positions))

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.window = config.window

    # TorchTitan's sharding specifications are keyed by the names of the first three parameters.
    def forward(
        self,
        q_THK: torch.Tensor,
        k_THK: torch.Tensor,
        v_THV: torch.Tensor,
        *,
        attention_metadata: DocumentMasks,
        score_mod: Any = None,
        scale: float | None = None,
        enable_gqa: bool = False,
        out_transform: OutTransform | None = None,
        **_: Any,
    ) -> torch.Tensor:
        """Return the attention output (T, H, V)."""
        if score_mod is not None:
            raise NotImplementedError("attention with a score_mod is not available on the CPU")
        masks = [mask.triu(1 - self.window) if self.window else mask for mask in attention_metadata.masks]
        epilogue = out_transform and (lambda out, lse: out_transform(out[0], lse[0])[None])
        with spmd.no_typecheck():
            runs = (x[None].split([len(mask) for mask in masks], 1) for x in (q_THK, k_THK, v_THV))
            outputs = [
                masked_attention(q, k, v, mask, scale, enable_gqa, epilogue)
                for q, k, v, mask in zip(*runs, masks, strict=True)
            ]
            out_THV = torch.cat(outputs, 1).squeeze(0)
        if spmd.is_type_checking():
            spmd.assert_type(out_THV, spmd.get_local_type(q_THK), spmd.get_partition_spec(q_THK))
        return out_THV


class GatheredDocSDPA(DocSDPA, CPInnerAttention):
    """Context parallelism for trials: every rank attends over all tokens and keeps its own contiguous part."""

    @dataclass(kw_only=True, slots=True)
    class Config(DocSDPA.Config, CPInnerAttention.Config):
        """No further fields."""

    @staticmethod
    def prepare_cp_metadata(attention_metadata: DocumentMasks, *, permutation: Any) -> DocumentMasks:
        assert permutation is None, "substitute_kernels removes the load balancer"
        return attention_metadata

    def forward(
        self, q_THK: torch.Tensor, k_THK: torch.Tensor, v_THV: torch.Tensor, **options: Any
    ) -> torch.Tensor:
        group = spmd_mesh_group(MeshAxisName.CP)
        whole = (spmd.redistribute(x, group, src=spmd.S(0), dst=spmd.R) for x in (q_THK, k_THK, v_THV))
        return spmd.redistribute(super().forward(*whole, **options), group, src=spmd.R, dst=spmd.S(0))


def substitute_kernels(config: Any) -> None:
    """Replace what needs an accelerator in the model of a trainer's config."""
    attention: Any = DocSDPA
    if config.parallelism.context_parallel_degree > 1:
        attention, config.parallelism.context_parallel_load_balancer = GatheredDocSDPA, None
    for _, inner, parent, name in list(
        config.model.traverse((FlexInnerAttention.Config, VarlenInnerAttention.Config))
    ):
        window = internals.window_of(inner)
        setattr(parent, name, attention.Config(window=window, sharding_config=inner.sharding_config))
    for module in configs_in(config.model, Module):
        if hasattr(module, "inplace_wgrad_accum"):
            module.inplace_wgrad_accum = False
    internals.defer_compilation(config.model)
    # All shards of a tensor are cut from the same random draw.
    config.debug.distinct_seed_mesh_axes = ["pp"]


def accelerator_features(config: Any) -> dict[str, bool]:
    """Return which of the features that `cpu.adapt` refuses a trainer's config uses."""
    groups = config.optim.optimizer.optimizers
    return {
        "memory snapshot": settings.takes_memory_snapshots(config),
        "cycle reports": config.garbage_collector.debug,
        "context parallelism": config.parallelism.context_parallel_degree > 1
        and bool(configs_in(config.model, MLAAttention)),
        "symmetric memory": config.parallelism.fsdp_symm_mem_scope is not None,
        "async TP": bool(configs_in(config.model, AsyncColumnParallelLinear)),
        "bfloat16 moments": "fused_opt_states_bf16" in map(implementation_of, groups),
        "DistMuon": any(group._owner.__name__ == "DistMuon" for group in groups),
        "own attention": any(
            is_own(inner)
            for kind in (FlexInnerAttention, VarlenInnerAttention)
            for inner in configs_in(config.model, kind)
        ),
        "quantization": has_quantization(config.model),
        "attention window": any(
            getattr(inner, "window_size", (-1, 0))[1]
            for inner in configs_in(config.model, VarlenInnerAttention)
        ),
    }
