"""Attention and model settings for TorchTitan 0.3 on the CPU.

FlexAttention has no backward on the CPU and varlen attention is a CUDA kernel, so torch SDPA runs under TorchTitan's
per-document masks instead. Shape suffixes are TorchTitan's: B batch, L sequence, N heads, H head size.
"""

from dataclasses import dataclass
from typing import Any

import spmd_types as spmd
import torch
from torch.distributed.tensor import DTensor
from torchtitan.components.quantization.utils import has_quantization
from torchtitan.config.override import derive
from torchtitan.models.common.attention import FlexAttention, VarlenAttention
from torchtitan.trainer import Trainer

from torchtitan_diloco.titan.cpu.sdpa import OutTransform, create_boolean_mask, masked_attention
from torchtitan_diloco.titan.own_code.classes import extended, is_own

__all__ = ["DocSDPA", "accelerator_features", "create_boolean_mask", "substitute_kernels"]


class DocSDPA(FlexAttention):
    """Drop-in for ``FlexAttention`` on ``torch.nn.functional.scaled_dot_product_attention``.

    It subclasses FlexAttention because TorchTitan builds masks only for Flex and Varlen configurations. The masks
    must be boolean, as :func:`create_boolean_mask` makes them, and let each query see at least one key.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(FlexAttention.Config):
        """Same fields as FlexAttention, so that they survive the substitution; none has an effect on SDPA."""

    # The names of the first three parameters are a contract: TorchTitan's sharding specifications are keyed by them.
    def forward(
        self,
        q_BLNH: torch.Tensor,
        k_BLNH: torch.Tensor,
        v_BLNH: torch.Tensor,
        *,
        attention_masks: torch.Tensor | None,  # type: ignore[override]
        score_mod: Any = None,
        scale: float | None = None,
        enable_gqa: bool = False,
        out_transform: OutTransform | None = None,
        **kwargs: Any,
    ) -> torch.Tensor:
        """Attention output of shape (B, L, N, H of v).

        Args:
            q_BLNH: Queries; k_BLNH, v_BLNH: keys and values, with fewer heads under ``enable_gqa``; v may have
                another head size (multi-head latent attention).
            attention_masks: Boolean, (B or 1, 1, L, L).
            score_mod: Must be None.
            scale: Factor on the scores; default 1/sqrt(H).
            enable_gqa: Whether several query heads share one key/value head.
            out_transform: Epilogue on (output, log-sum-exp of the scores in (B, L, N), fp32), as gpt_oss needs for
                its attention sinks; takes a dense path with B x N x L x L scores in memory.

        Raises:
            TypeError: ``attention_masks`` is not a boolean tensor.
            NotImplementedError: ``score_mod`` is given.
        """
        if not isinstance(attention_masks, torch.Tensor) or attention_masks.dtype != torch.bool:
            raise TypeError(
                f"DocSDPA needs a boolean attention mask but got {type(attention_masks).__name__}: call "
                "torchtitan_diloco.titan.cpu.install() before training, and let the data loader yield 'positions'"
            )
        if score_mod is not None:
            raise NotImplementedError("attention with a score_mod is not available on the CPU")
        # TorchTitan's SPMD backends leave a BlockMask alone, but this mask is a tensor.
        if isinstance(attention_masks, DTensor):
            attention_masks = attention_masks.to_local()
        elif not torch.compiler.is_compiling() and spmd.is_type_checking():
            spmd.assert_type(attention_masks, spmd.get_local_type(q_BLNH))
        return masked_attention(q_BLNH, k_BLNH, v_BLNH, attention_masks, scale, enable_gqa, out_transform)


def substitute_kernels(config: Trainer.Config) -> None:
    """Replace flex and varlen attention in the model of a trainer's config."""
    for _, inner, parent, attr in list(
        config.model_spec.traverse((FlexAttention.Config, VarlenAttention.Config))
    ):
        if isinstance(inner, DocSDPA.Config):
            continue
        # The user's subclass keeps its methods, and reaches SDPA where it calls FlexAttention's.
        kind = extended(type(inner), DocSDPA.Config) if is_own(inner) else DocSDPA.Config
        replacement = derive(inner, kind)
        if isinstance(parent, list):
            parent[attr] = replacement
        else:
            setattr(parent, attr, replacement)


def accelerator_features(config: Trainer.Config) -> dict[str, bool]:
    """Return which of the features that `cpu.adapt` refuses a trainer's config uses."""
    model = config.model_spec.model
    return {
        "memory snapshot": config.profiler.enable_memory_snapshot,
        "cycle reports": config.training.gc_debug,
        "context parallelism": config.parallelism.context_parallel_degree > 1,
        "symmetric memory": config.parallelism.enable_fsdp_symm_mem,
        "async TP": config.compile.enable_async_tensor_parallel,
        "bfloat16 moments": config.optimizer.implementation == "fused_opt_states_bf16",
        "DistMuon": any(group.optimizer_name == "DistMuon" for group in config.optimizer.param_groups),
        "own attention": any(is_own(inner) for _, inner, *_ in model.traverse(VarlenAttention.Config)),
        "quantization": has_quantization(model),
        # Models that keep the window on the attention itself build a mask for it; others rely on the kernel.
        "attention window": any(
            varlen.window_size[1] != 0
            or (getattr(parent, "sliding_window_size", None) is None and varlen.window_size[0] != -1)
            for _, varlen, parent, _ in model.traverse(VarlenAttention.Config)
        ),
    }
