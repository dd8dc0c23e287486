"""Stage the training state for asynchronous saves."""

from copy import deepcopy
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.tensor import DTensor


class KeptCopy(DefaultStager):
    """A stager that keeps one host tensor for each entry of the state and reuses it between saves.

    DCP's stager recreates each tensor, which blocks training for longer than the copy, and fails on a DTensor that is a view.
    Its side stream also does not wait for the optimizer step. These copies run on the training stream, which orders them
    with every write to the state.

    Args:
        pinned: Copy device tensors to pinned memory and synchronize once instead of once per tensor.
    """

    def __init__(self, pinned: bool = False) -> None:
        super().__init__(StagingOptions(False, False, False, False))
        self._pinned = pinned
        self._copies: dict[tuple[str, ...], torch.Tensor] = {}
        if pinned:  # TorchTitan 0.5 makes the stager's stream wait for the training stream
            self._staging_stream = torch.accelerator.current_stream()

    @torch.no_grad()
    def stage(self, state_dict: dict[str, Any], **_: Any) -> dict[str, Any]:
        """Copy the state synchronously. The next call overwrites the copy."""
        staged: dict[str, Any] = self._copied((), state_dict)
        if self._pinned:
            torch.accelerator.current_stream().synchronize()
        return staged

    def _copied(self, path: tuple[str, ...], value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._copied((*path, key), item) for key, item in value.items()}
        if not isinstance(value, torch.Tensor):
            return deepcopy(value)
        copy = self._copies.get(path)
        if copy is None or (copy.shape, copy.dtype) != (value.shape, value.dtype):
            copy = self._copies[path] = self._allocate(value)
        local(copy).copy_(local(value), non_blocking=self._pinned)
        return copy

    def _allocate(self, like: torch.Tensor) -> torch.Tensor:
        shard = local(like)
        pinned = self._pinned and not shard.is_cpu
        host = torch.empty(shard.shape, dtype=shard.dtype, device="cpu", pin_memory=pinned)
        # ``DTensor.from_local`` would move the shard to the mesh's device.
        return DTensor(host, like._spec, requires_grad=False) if isinstance(like, DTensor) else host

    def close(self) -> None:
        self._copies.clear()
        super().close()


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor
