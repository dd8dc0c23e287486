"""Host memory that a device can read and write while the host does something else.

PyTorch's pinned allocator rounds each block up to a power of two and never frees it. This module pins blocks of the buffer
pool instead, so they have their exact size, and the outer step's result can be uploaded from where it was computed.
"""

import mmap
import weakref
from functools import partial
from threading import Lock

import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import each_piece

PORTABLE = 1  # cudaHostRegisterPortable

_pinned: weakref.WeakSet[buffer_pool.Block] = weakref.WeakSet()
_pinning = Lock()


def empty(numel: int, device: torch.device, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Return an uninitialized 1-D host tensor for transfers with ``device``. Any thread may call this."""
    flat = buffer_pool.empty(numel, dtype)
    if device.type == "cpu":
        return flat
    block = buffer_pool.block_of(flat)
    if block is None:  # too small for the rounding to matter
        with torch.accelerator.device_index(device.index):  # a new thread would create a context on device 0
            return torch.empty(numel, dtype=dtype, pin_memory=True)
    if block not in _pinned:
        # The driver would fault the pages in on one thread, and delay kernel launches meanwhile.
        _touch(flat)
        _pin(block, device)
    return flat


def reserve(numel: int, count: int, device: torch.device) -> None:
    """Leave ``count`` float32 buffers in the pool whose pages exist, and are pinned unless ``device`` is the CPU.

    That takes several times as long as the work on them, which would make the first results late.
    """
    buffer_pool.expect(numel * torch.float32.itemsize)
    for flat in [empty(numel, device) for _ in range(count)]:
        if device.type == "cpu":
            _touch(flat)


def _touch(flat: torch.Tensor) -> None:
    each_piece(lambda here: flat[here].zero_(), len(flat))


def of(flat: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return the values of a 1-D host tensor in pinned memory, which is their own if it comes from the buffer pool."""
    if device.type != "cpu":
        block = buffer_pool.block_of(flat)
        if block is None:
            return empty(flat.numel(), device, flat.dtype).copy_(flat)
        _pin(block, device)
    # Unlike a view, this alias does not keep the object alive by which the data path finds a result.
    return flat.data


def nbytes() -> int:
    """Return the size of the blocks that this process has pinned."""
    with _pinning:
        return sum(map(len, _pinned))


def _pin(block: buffer_pool.Block, device: torch.device) -> None:
    module = torch.get_device_module(device.type)
    with _pinning, torch.accelerator.device_index(device.index):
        if block in _pinned:
            return
        block.madvise(mmap.MADV_DONTFORK)  # each worker of a data loader would get a copy of pinned pages
        module.check_error(module.cudart().cudaHostRegister(block.address, len(block), PORTABLE))
        # Once the block is unmapped, another thread can get its address, which the driver must not hold any more.
        block.before_unmap = partial(_unpin, block.address, device)
        _pinned.add(block)


def _unpin(address: int, device: torch.device) -> None:
    with torch.accelerator.device_index(device.index):
        torch.get_device_module(device.type).cudart().cudaHostUnregister(address)
