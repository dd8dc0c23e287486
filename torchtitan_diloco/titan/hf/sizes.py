"""Find sizes that do not fit each other, which a shrunk copy cannot show. The model runs on the meta device."""

from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from torchtitan_diloco.config import hf_fields
from torchtitan_diloco.titan.hf.building import Fields, brief, causal_lm

_TOKENS = 3


def misfit(fields: Fields, small: Fields) -> str:
    """Return the cause and its remedy, or "" if the model runs at its own sizes. ``small`` is its shrunk copy."""
    failure = _failure(fields)
    # The copy runs with values. If it fails without them, the cause is the meta device.
    if not failure or _failure(small):
        return ""
    shape = hf_fields.shape(fields)
    return (
        f"transformers itself cannot run it with hidden_size {shape.dim}, {shape.n_heads} attention heads of size "
        f"{shape.head_dim} and {shape.n_kv_heads} key-value heads ({failure}); correct the sizes in its config.json"
    )


def _failure(fields: Fields) -> str:
    try:
        with torch.device("meta"), _ConditionsAreFalse():
            causal_lm(fields, "eager").eval()(torch.zeros(1, _TOKENS, dtype=torch.long))
    except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
        return brief(error)
    return ""


class _ConditionsAreFalse(TorchFunctionMode):
    """Lets masks and dynamic RoPE branch on tensors that have no values."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__bool__ and args[0].is_meta:
            return False
        return func(*args, **(kwargs or {}))
