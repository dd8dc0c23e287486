"""Read and convert TorchTitan's model configs. `v04.internals` has the same names for TorchTitan 0.4."""

from collections.abc import Callable
from dataclasses import asdict
from functools import cache, partial
from typing import Any

import torch
from torchtitan.config import transform
from torchtitan.distributed.local_compile import LocalCompileConfig
from torchtitan.models.common import activation, attention, rope
from torchtitan.models.common.attention import cp_attention
from torchtitan.models.common.mtp import MTPCrossEntropyLoss as MTPLoss
from torchtitan.models.common.mtp import get_mtp_token_counts

from torchtitan_diloco.config.hf_config import LLAMA3_ROPE

__all__ = ["MTPLoss", "get_mtp_token_counts"]

DenseMXFP8 = transform.MXFP8LinearTransform
GroupedMXFP8 = transform.MXFP8GroupedLinearTransform
QUANTIZING_TRANSFORMS = transform.QuantizationTransform.__subclasses__()
WINDOWED_ATTENTION = {
    attention.SlidingWindowVarlenInnerAttention: cp_attention.UlyssesSlidingWindowVarlenInnerAttention
}
COMPILED_REGIONS = "local_compile.regions"
"""Path in a model's config."""
GPT_OSS_ATTENTION = "flex"
"""Varlen attention trains the attention sinks only on GPUs that have FlashAttention 4."""

_ROPE = {"scaling": "none", "scaling_factor": 8.0, **LLAMA3_ROPE, "rope_factor": 1.0}
_ROPE |= {"beta_fast": 32.0, "beta_slow": 1.0, "original_seq_len": 4096, "truncate": True}
"""The fields of RoPE's scaling with their defaults, as a model's identity records them."""


def details(config: Any) -> dict[str, Any]:
    """Return the fields that a model's identity records in another form than this part of its config has."""
    if isinstance(config, activation.ClampedSwiGLU.Config | activation.LimitedSwiGLU.Config):
        return {"swiglu_limit": config.limit}
    if not isinstance(config, rope.RoPE.Config):
        return {}
    if config.scaling is None:
        return dict(_ROPE)
    is_yarn = isinstance(config.scaling, rope.YaRNScalingConfig)
    values = asdict(config.scaling) | {"scaling": "yarn" if is_yarn else "llama"}
    values["rope_factor" if is_yarn else "scaling_factor"] = values.pop("factor")
    return _ROPE | values


def rope_fields(scaling: str, scaling_factor: float) -> dict[str, Any]:
    """Return the fields of a RoPE config for the scaling "llama" or "none"."""
    return {"scaling": None if scaling == "none" else rope.Llama3ScalingConfig(factor=scaling_factor)}


def window_of(inner: Any) -> int:
    """Return the tokens that a query of an inner attention sees, including itself; 0 = its whole document."""
    return getattr(inner, "sliding_window_size", 0)


def attention_metadata(model: Any, positions_T: torch.Tensor, length: int) -> Any:
    """Return a model's attention masks. Only the variant for 0.4 needs the ``length`` of the sequences."""
    return model._get_attention_metadata(positions_T)


def convert(model: Any, conversions: list[Any]) -> Any:
    """Return a model's config after the conversions that ``DenseMXFP8`` and ``GroupedMXFP8`` have made."""
    return transform.transform_model_config_(model, conversions)


class _CompileAtFirstCall(LocalCompileConfig):
    @staticmethod
    def _compile(reference: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        compiled = cache(partial(torch.compile, reference, **options))
        return lambda *arguments, **named: compiled()(*arguments, **named)


def defer_compilation(model: Any) -> None:
    """Spare a model without FlexAttention the import of the compiler, which TorchTitan prepares for it in any case."""
    if type(model.local_compile) is LocalCompileConfig and not model.local_compile.regions:
        model.local_compile = _CompileAtFirstCall()


def parameters_and_flops(config: Any, model: Any, length: int) -> tuple[int, int]:
    """Return the parameters of ``config``'s model, and its FLOPs per token in sequences of ``length`` tokens."""
    estimator = config.build_flops_estimator(model, seq_len=length)
    return config.get_parameter_counts(model)[0], _flops_per_token(estimator, length)


def flops_per_token(engine: Any) -> int:
    return _flops_per_token(engine.flops_estimator, engine.model_config.max_context_length)


def _flops_per_token(estimator: Any, length: int) -> int:
    """Count a token that attends to a whole sequence, as earlier versions do, so that all islands' MFU is comparable."""
    last = torch.tensor([length - 1])
    return estimator({"input": last, "positions": last, "padding_mask": torch.tensor([False])})
