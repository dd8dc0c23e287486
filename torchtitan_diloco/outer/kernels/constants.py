"""Scalar tensors, which avoid the allocation that a Python number causes in every operation."""

import torch


def int32(value: int, device: torch.device) -> torch.Tensor:
    """Return a 0-D tensor for int32 operands only; other dtypes would convert it on every call."""
    return torch.tensor(value, dtype=torch.int32, device=device)


def float32(value: float, device: torch.device) -> torch.Tensor:
    """Return a 0-D tensor for float32 operands."""
    return torch.tensor(value, dtype=torch.float32, device=device)
