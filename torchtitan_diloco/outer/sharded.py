"""Rank 0's proxies for flat tensors whose bytes are spread over the island's gateways."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple, Protocol

import torch

from torchtitan_diloco.outer.kernels import buffer_pool

CHUNK = 4 << 20  # bytes per message when values pass through rank 0

Call = tuple[Any, ...]
"""A picklable function, followed by its arguments."""


@dataclass(eq=False)
class Handle:
    """Names one value on each rank. The values are freed after rank 0 drops the handle."""

    key: int


class Buffer(NamedTuple):
    """Names a rank's host buffer, which is allocated on first use."""

    handle: Handle
    nbytes: int
    dtype: torch.dtype


class Ranks(Protocol):
    """Runs functions on the island's ranks; see ``island.rank_pool.RankPool``."""

    def handle(self) -> Handle: ...

    def run(self, calls: Mapping[int, Call]) -> list[Any]: ...

    def run_in_turn(self, calls: Mapping[int, Call], state: Any = None) -> list[Any]: ...


class Extent(NamedTuple):
    """The range ``start : stop`` of a flat tensor, and the rank that holds it."""

    rank: int
    start: int
    stop: int


class ShardedTensor(torch.Tensor):
    """A proxy with a shape and a dtype, but no memory or arithmetic.

    Its ``extents`` count bytes. A rank's *part* is the concatenation of its extents, in their order. As an argument of
    ``Ranks.run``, the proxy stands for that part.
    """

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    ranks: Ranks
    handle: Handle
    extents: Sequence[Extent]

    @classmethod
    def empty(
        cls, ranks: Ranks, extents: Sequence[Extent], dtype: torch.dtype, handle: Handle | None = None
    ) -> "ShardedTensor":
        """Create an uninitialized tensor or, with ``handle``, an alias."""
        numel = sum(extent.stop - extent.start for extent in extents) // dtype.itemsize
        tensor: ShardedTensor = cls._make_subclass(cls, torch.empty(numel, dtype=dtype, device="meta"))
        tensor.ranks, tensor.extents, tensor.handle = ranks, extents, handle or ranks.handle()
        return tensor

    @classmethod
    def floats(cls, ranks: Ranks, parts: Sequence[Extent]) -> "ShardedTensor":
        """Create an uninitialized float32 tensor from extents that count values."""
        return cls.empty(
            ranks, [Extent(rank, 4 * start, 4 * stop) for rank, start, stop in parts], torch.float32
        )

    def view(self, dtype: torch.dtype) -> "ShardedTensor":  # type: ignore[override]
        return self.empty(self.ranks, self.extents, dtype, self.handle)

    @cached_property
    def part_sizes(self) -> Counter[int]:
        """The bytes of each rank's part."""
        sizes: Counter[int] = Counter()
        for rank, start, stop in self.extents:
            sizes[rank] += stop - start
        return sizes

    def part(self, rank: int) -> Buffer:
        return Buffer(self.handle, self.part_sizes[rank], self.dtype)


def map_parts[T](function: Callable[..., T], tensor: torch.Tensor, *arguments: Any) -> list[T]:
    """Call ``function(part, *arguments)`` concurrently on the ranks that hold a tensor. A plain tensor has one part."""
    if not isinstance(tensor, ShardedTensor):
        return [function(tensor, *arguments)]
    return tensor.ranks.run({extent.rank: (function, tensor, *arguments) for extent in tensor.extents})


def map_ranges[T](function: Callable[..., T], tensor: torch.Tensor, *arguments: Any) -> list[T]:
    """Like ``map_parts``, as ``function(part, index of its first element, *arguments)``. Each rank must hold one extent."""
    if not isinstance(tensor, ShardedTensor):
        return [function(tensor, 0, *arguments)]
    size = tensor.dtype.itemsize
    return tensor.ranks.run({e.rank: (function, tensor, e.start // size, *arguments) for e in tensor.extents})


def visit_bytes[T](
    tensor: torch.Tensor, start: int, stop: int, visit: Callable[[int, memoryview], T]
) -> list[T]:
    """Call ``visit(offset, memory)`` for bytes ``start : stop`` of a flat tensor, on the ranks that hold them.

    The calls run one at a time, and none follows one that has failed. The results are in the order of their offsets.
    """
    if not isinstance(tensor, ShardedTensor):
        return [visit(start, _memory(tensor)[start:stop])]
    held: dict[int, int] = {}  # bytes of each rank's earlier extents
    ranges: dict[int, dict[int, slice]] = {}  # by rank and offset, the places in that rank's part
    for rank, first, end in tensor.extents:
        shift = held.get(rank, 0) - first
        held[rank] = end + shift
        if (low := max(start, first)) < (high := min(stop, end)):
            ranges.setdefault(rank, {})[low] = slice(low + shift, high + shift)
    calls = {rank: (_visit, tensor, places, visit) for rank, places in ranges.items()}
    results = {
        offset: each for of_rank in tensor.ranks.run_in_turn(calls) for offset, each in of_rank.items()
    }
    return [results[offset] for offset in sorted(results)]


def read_bytes(tensor: torch.Tensor, start: int, stop: int) -> memoryview:
    """Return a byte range, without a copy unless the tensor is sharded."""
    if not isinstance(tensor, ShardedTensor):
        return _memory(tensor)[start:stop]
    return memoryview(b"".join(visit_bytes(tensor, start, stop, _read)))


def chunks_of(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yield a flat tensor's bytes in order. Of a sharded tensor, this rank holds one chunk at a time."""
    for start in range(0, tensor.nbytes, CHUNK):
        yield read_bytes(tensor, start, start + CHUNK)


def write_bytes(tensor: torch.Tensor, start: int, chunk: bytes) -> None:
    """Overwrite a byte range of a flat tensor, sharded or not."""
    visit_bytes(tensor, start, start + len(chunk), partial(_write, chunk, start))


def copy_bytes(target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    """Copy between flat tensors of equal size, sharded or not, through this rank. Return ``target``."""
    for start in range(0, source.nbytes, CHUNK):
        write_bytes(target, start, bytes(read_bytes(source, start, start + CHUNK)))
    return target


def unsharded(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values in this rank's memory."""
    if not isinstance(tensor, ShardedTensor):
        return tensor
    return copy_bytes(buffer_pool.empty(tensor.numel(), tensor.dtype), tensor)


def _memory(tensor: torch.Tensor) -> memoryview:
    return tensor.view(torch.uint8).numpy().data


def _visit[T](
    part: torch.Tensor, places: Mapping[int, slice], visit: Callable[[int, memoryview], T], state: None
) -> tuple[None, dict[int, T]]:
    return state, {offset: visit(offset, _memory(part)[place]) for offset, place in places.items()}


def _read(offset: int, memory: memoryview) -> bytes:
    return bytes(memory)


def _write(chunk: bytes, start: int, offset: int, memory: memoryview) -> None:
    memory[:] = memoryview(chunk)[offset - start : offset - start + len(memory)]
