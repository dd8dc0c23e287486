"""A pool that reuses the memory of per-slot flat tensors.

A page fault costs several times more than copying into the page, and the C library unmaps large blocks as soon as they are
freed.
"""

import mmap
import sys
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import Lock

import numpy as np
import torch

GRAIN = 2 << 20
"""Block size granularity, which lets fragments of similar size share blocks and fits huge pages."""

SMALL = 1 << 20
"""Size in bytes below which the C allocator is as fast."""

ROOMIEST = 1.25
"""Maximum ratio of a reused block's size to the requested size. Fragments have similar sizes."""


class Block(mmap.mmap):
    """Anonymous memory that begins at ``address``.

    Attributes:
        before_unmap: Called when the block is freed. A weak reference's callback would come after the unmapping.
    """

    address: int
    before_unmap: Callable[[], None] | None = None

    def __del__(self) -> None:
        if self.before_unmap and not sys.is_finalizing():
            self.before_unmap()


_blocks: weakref.WeakValueDictionary[int, Block] = weakref.WeakValueDictionary()


class BufferPool:
    """A thread-safe pool. A block returns to it when its tensor and all views are freed.

    The pool retains its peak size until ``release``.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._free: list[Block] = []
        # Any thread may free a tensor, even one that holds the lock, so returned blocks are queued here without locking.
        self._returned: deque[Block] = deque()
        self._usual: set[int] = set()

    def empty(self, numel: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
        """Return an uninitialized, contiguous 1-D CPU tensor."""
        nbytes = numel * dtype.itemsize
        if nbytes < SMALL:
            return torch.empty(numel, dtype=dtype)
        block = self._fitting(nbytes) or new_block(self._new_size(nbytes))
        # torch keeps this array alive for as long as any tensor shares the storage.
        owner = np.frombuffer(block, dtype=np.uint8, count=nbytes)
        weakref.finalize(owner, self._returned.append, block).atexit = False
        return torch.from_numpy(owner).view(dtype)

    def expect(self, nbytes: int) -> None:
        """Give new blocks this size if it fits, so that buffers of slightly different sizes can use each other's."""
        self._usual = self._usual | {nbytes}

    def _new_size(self, nbytes: int) -> int:
        return max((size for size in self._usual if nbytes <= size <= ROOMIEST * nbytes), default=nbytes)

    def release(self) -> None:
        """Return the free blocks to the operating system."""
        with self._lock:
            self._free.clear()
            self._returned.clear()

    @property
    def free_bytes(self) -> int:
        """Total size of the unused blocks."""
        with self._lock:
            self._collect()
            return sum(map(len, self._free))

    def _collect(self) -> None:
        while self._returned:
            self._free.append(self._returned.popleft())

    def _fitting(self, nbytes: int) -> Block | None:
        """Remove and return the smallest free block that fits without much waste."""
        with self._lock:
            self._collect()
            fitting = [b for b in self._free if nbytes <= len(b) <= max(ROOMIEST * nbytes, nbytes + GRAIN)]
            if not fitting:
                return None
            block = min(fitting, key=len)
            self._free = [b for b in self._free if b is not block]
            return block


def new_block(nbytes: int) -> Block:
    """Map at least ``nbytes`` of new memory. Pages are allocated on first use."""
    block = Block(-1, -(-nbytes // GRAIN) * GRAIN, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    block.address = np.frombuffer(block, dtype=np.uint8).ctypes.data
    _blocks[block.address] = block
    # Exclude the last, partial huge page, so that its untouched part takes no memory.
    if whole := nbytes // GRAIN * GRAIN:
        with suppress(OSError):  # fall back to normal pages
            block.madvise(mmap.MADV_HUGEPAGE, 0, whole)
    return block


def block_of(tensor: torch.Tensor) -> Block | None:
    """Return the block that holds a tensor, or None if it has other memory."""
    return _blocks.get(tensor.untyped_storage().data_ptr())


_buffers = BufferPool()
expect = _buffers.expect
empty = _buffers.empty
release = _buffers.release
