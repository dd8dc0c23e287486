"""Products of bfloat16 matrices on a CPU without bfloat16 instructions, where PyTorch's are 10 to 25 times slower."""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

_PRODUCTS = frozenset({"matmul", "__matmul__", "mm", "bmm", "addmm", "baddbmm"})


@cache
def cpu_has_bfloat16() -> bool:
    return torch.backends.mkldnn.is_available() and bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())


class Float32Products(TorchFunctionMode):
    """Multiplies bfloat16 matrices on the CPU in float32, and rounds the result.

    The bfloat16 kernels also accumulate in float32, so the results differ only by the order of the sums.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func.__name__ in _PRODUCTS and args and all(map(_is_cpu_bfloat16, args)):
            return func(*(matrix.float() for matrix in args), **(kwargs or {})).bfloat16()
        return func(*args, **(kwargs or {}))


def _is_cpu_bfloat16(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cpu and value.dtype == torch.bfloat16
