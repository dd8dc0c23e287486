"""Copy the training state to the host for a save that is written while training continues."""

from collections.abc import Hashable, Iterable, Iterator
from concurrent.futures import Future
from copy import deepcopy
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.tensor import DTensor

from torchtitan_diloco.island import pinned
from torchtitan_diloco.island.staging import local_shard
from torchtitan_diloco.util.runtime import in_background

ALIGNMENT = 64
SPARE = 1 << 20
"""Bytes for what a state dict adds to the model and the optimizer, such as the parts of a fused weight."""


class KeptCopy(DefaultStager):
    """Stages the training state in one host tensor per entry, which it reuses between saves.

    DCP's stager recreates each tensor, which blocks training for longer than the copy, and fails on a DTensor that is a view.
    Its side stream also does not wait for the optimizer step. These copies run on the training stream, which orders them
    with every write to the state. Those of device tensors are pinned.
    """

    def __init__(self) -> None:
        super().__init__(StagingOptions(False, False, False, False))
        self._copies: dict[tuple[str, ...], torch.Tensor] = {}
        self._reserved: Future[torch.Tensor] | None = None
        self._used = 0  # bytes of the reserved memory
        if (
            torch.accelerator.is_available()
        ):  # TorchTitan 0.5 makes the stager's stream wait for the training stream
            self._staging_stream = torch.accelerator.current_stream()

    def reserve(self, tensors: Iterable[torch.Tensor]) -> None:
        """Pin the memory for copies of these tensors in the background, which takes much longer than a copy."""
        shards = [shard for shard in map(local_shard, tensors) if not shard.is_cpu]
        if shards and not self._copies and self._reserved is None:
            nbytes = SPARE + sum(_aligned(shard.nbytes) for shard in shards)
            self._reserved = in_background(pinned.empty, nbytes, shards[0].device, torch.uint8, name="pin")

    @torch.no_grad()
    def stage(self, state_dict: dict[str, Any], **_: object) -> dict[str, Any]:
        """Copy the state synchronously. The next call overwrites the copy."""
        self.reserve(_tensors(state_dict))
        staged: dict[str, Any] = self._copied((), state_dict, {})
        if torch.accelerator.is_available():
            torch.accelerator.current_stream().synchronize()
        return staged

    def _copied(self, path: tuple[str, ...], value: Any, done: dict[Hashable, torch.Tensor]) -> Any:
        if isinstance(value, dict):
            return {key: self._copied((*path, key), item, done) for key, item in value.items()}
        if not isinstance(value, torch.Tensor):
            return deepcopy(value)
        identity = _identity(value)
        if identity in done:  # a tied weight has several entries
            return done[identity]
        copy = self._copies.get(path)
        if copy is None or (copy.shape, copy.dtype) != (value.shape, value.dtype):
            copy = self._copies[path] = self._allocate(value)
        local_shard(copy).copy_(local_shard(value), non_blocking=True)
        done[identity] = copy
        return copy

    def _allocate(self, like: torch.Tensor) -> torch.Tensor:
        shard = local_shard(like)
        if shard.is_cpu or not shard.numel():
            host = torch.empty(shard.shape, dtype=shard.dtype, device="cpu")
        else:
            host = self._pinned_bytes(shard.nbytes, shard.device).view(shard.dtype).view(shard.shape)
        # ``DTensor.from_local`` would move the shard to the mesh's device.
        return DTensor(host, like._spec, requires_grad=False) if isinstance(like, DTensor) else host

    def _pinned_bytes(self, nbytes: int, device: torch.device) -> torch.Tensor:
        start = self._used
        if self._reserved is None or start + nbytes > len(self._reserved.result()):
            return pinned.empty(nbytes, device, torch.uint8)
        self._used += _aligned(nbytes)
        # This gives the tensor a storage of its own size. DCP would clone a view before writing it.
        return torch.from_numpy(self._reserved.result().numpy()[start : start + nbytes])

    def close(self) -> None:
        self._copies.clear()
        self._reserved = None
        self._used = 0
        super().close()


def _identity(tensor: torch.Tensor) -> Hashable:
    """Return a key that two tensors share only if they are the same view of the same memory."""
    shard = local_shard(tensor)
    layout = tensor._spec if isinstance(tensor, DTensor) else None
    return shard.device, shard.data_ptr(), shard.dtype, shard.shape, shard.stride(), layout


def _aligned(nbytes: int) -> int:
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, dict):
        for item in value.values():
            yield from _tensors(item)
    elif isinstance(value, torch.Tensor):
        yield value
