"""Stage the training state for asynchronous saves."""

from copy import deepcopy
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.tensor import DTensor


class KeptCopy(DefaultStager):
    """A stager that reuses tensor objects between saves.

    DCP's stager reuses memory but recreates each tensor, which blocks training for longer than the copy.
    """

    def __init__(self) -> None:
        super().__init__(StagingOptions(False, False, False, False))
        self._copies: dict[str, torch.Tensor] = {}

    @torch.no_grad()
    def stage(self, state_dict: dict[str, Any], **_: Any) -> dict[str, Any]:
        """Copy the state synchronously. The next call overwrites the copy."""
        return {name: self._copied(name, value) for name, value in state_dict.items()}

    def _copied(self, name: str, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._copied(f"{name}.{key}", item) for key, item in value.items()}
        if not isinstance(value, torch.Tensor):
            return deepcopy(value)
        copy = self._copies.get(name)
        if copy is None or (copy.shape, copy.dtype) != (value.shape, value.dtype):
            made = super().stage({name: value})
            assert isinstance(made, dict)  # no future: it does not copy in the background
            copy = self._copies[name] = made[name]
        else:
            local(copy).copy_(local(value))
        return copy

    def close(self) -> None:
        self._copies.clear()
        super().close()


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor
