"""Stage device tensors in pinned host memory, for fast transfers and saves that overlap with training."""

from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.tensor import DTensor

from torchtitan_diloco.outer.kernels import buffer_pool


class Staging:
    """Host memory for transfers. Freed memory is reused, since allocating it is several times slower than a copy.

    On a CPU it is ordinary memory and needs no synchronization. ``staged`` is False if tensors can be copied directly to
    their destination.
    """

    def __init__(self, device: torch.device, staged: bool | None = None) -> None:
        """Pass ``staged=True`` to use the accelerator code path on a CPU."""
        self._device = torch.get_device_module(device.type)
        self._index = device.index
        self._pinned = device.type != "cpu"
        self.staged = self._pinned if staged is None else staged
        self._stream = self._device.Stream() if self.staged else None

    def allocate(self, length: int) -> torch.Tensor:
        """Return an uninitialized 1-D float32 buffer. Any thread may call this."""
        if not self._pinned:
            return buffer_pool.empty(length)
        with torch.accelerator.device_index(self._index):  # a new thread would create a context on device 0
            return torch.empty(length, dtype=torch.float32, pin_memory=True)

    @contextmanager
    def fetching(self) -> Iterator[None]:
        """Context for device-to-host copies, which are complete on exit.

        The copies run on a side stream after the work queued on the training stream. Later training work waits for them, so
        the next optimizer step cannot overtake them. The host waits only for the copies.
        """
        if self._stream is None:
            yield
            return
        training = self._device.current_stream()
        self._stream.wait_stream(training)
        with self._device.stream(self._stream):
            yield
        copied = self._device.Event()
        copied.record(self._stream)
        training.wait_event(copied)
        copied.synchronize()

    @contextmanager
    def pushing(self) -> Iterator[None]:
        """Context for host-to-device copies, which are complete on exit so that the buffer can be reused.

        The copies run on the training stream, since the next inner step needs them.
        """
        yield
        if self.staged:
            copied = self._device.Event()
            copied.record(self._device.current_stream())
            copied.synchronize()


class KeptCopy(DefaultStager):
    """Stages the training state for asynchronous saves, in one host tensor per entry that it reuses between saves.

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
    def stage(self, state_dict: dict[str, Any], **_: object) -> dict[str, Any]:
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
        local_shard(copy).copy_(local_shard(value), non_blocking=self._pinned)
        return copy

    def _allocate(self, like: torch.Tensor) -> torch.Tensor:
        shard = local_shard(like)
        pinned = self._pinned and not shard.is_cpu
        host = torch.empty(shard.shape, dtype=shard.dtype, device="cpu", pin_memory=pinned)
        # ``DTensor.from_local`` would move the shard to the mesh's device.
        return DTensor(host, like._spec, requires_grad=False) if isinstance(like, DTensor) else host

    def close(self) -> None:
        self._copies.clear()
        super().close()


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor
