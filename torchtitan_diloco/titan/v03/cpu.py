"""Attention and model settings for TorchTitan 0.3 on the CPU."""

from torchtitan.components.quantization.utils import has_quantization
from torchtitan.config.override import derive
from torchtitan.models.common.attention import FlexAttention, VarlenAttention
from torchtitan.trainer import Trainer

from torchtitan_diloco.titan.own_code.classes import extended, is_own
from torchtitan_diloco.titan.v03.attention import DocSDPA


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
