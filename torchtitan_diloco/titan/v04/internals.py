"""`titan.model.internals` for TorchTitan 0.4. That module documents the names."""

from typing import Any

import torch
from torchtitan.config import transform
from torchtitan.models.deepseek_v3.mtp import MTPLoss, get_mtp_token_counts

__all__ = ["MTPLoss", "get_mtp_token_counts"]

DenseMXFP8 = transform.MXFP8LinearConverter.Config
GroupedMXFP8 = transform.MXFP8GroupedLinearConverter.Config
QUANTIZING_TRANSFORMS: list[type] = []
WINDOWED_ATTENTION: dict[type, type] = {}
COMPILED_REGIONS = "local_compile_regions"
GPT_OSS_ATTENTION = "varlen"


def details(config: Any) -> dict[str, Any]:
    return {}


def rope_fields(scaling: str, scaling_factor: float) -> dict[str, Any]:
    return {"scaling": scaling, "scaling_factor": scaling_factor}


def window_of(inner: Any) -> int:
    window = getattr(inner, "window_size", 0)
    return window[0] + 1 if isinstance(window, tuple) else window


def attention_metadata(model: Any, positions_T: torch.Tensor, length: int) -> Any:
    return model._get_attention_metadata(positions_T, max_context_length=length)


def convert(model: Any, conversions: list[Any]) -> Any:
    transform.validate_converter_compatibility(conversions)
    for conversion in conversions:
        model = conversion.build().convert(model)
    return model


def defer_compilation(model: Any) -> None:
    """Do nothing, since 0.4 compiles only the regions that a model names."""


def parameters_and_flops(config: Any, model: Any, length: int) -> tuple[int, int]:
    return config.get_nparams_and_flops(model, length)


def flops_per_token(engine: Any) -> int:
    return engine.num_flops_per_token
