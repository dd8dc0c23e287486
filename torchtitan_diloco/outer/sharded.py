"""Rank 0's proxies for flat tensors whose bytes are spread over the island's gateways."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.util.phases import Phase

WINDOW = 32 << 20  # bytes that rank 0 holds of a tensor which only passes through it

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


class Span(NamedTuple):
    """Bytes ``start : stop`` of a flat tensor, which lie in the part of ``rank`` from byte ``at`` on."""

    start: int
    stop: int
    rank: int
    at: int

    def place(self, start: int, stop: int) -> slice:
        """Return where a range within this span lies in the part."""
        return slice(self.at + start - self.start, self.at + stop - self.start)


class Move(NamedTuple):
    """A range of bytes on its way from the sender's part of one tensor to the receiver's part of another."""

    sender: int
    source: slice
    receiver: int
    target: slice


class Ranks(Protocol):
    """Runs functions on the island's ranks; see ``island.rank_pool.RankPool``."""

    def handle(self) -> Handle: ...

    def run(self, calls: Mapping[int, Call]) -> list[Any]: ...

    def run_in_turn(self, calls: Mapping[int, Call], state: Any = None) -> list[Any]: ...

    def run_with_callbacks(self, calls: Mapping[int, Call], *callbacks: Callable[..., Any]) -> None: ...

    def move(
        self, target: torch.Tensor, source: torch.Tensor, moves: Sequence[Move], phase: Phase | None
    ) -> None: ...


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

    @cached_property
    def spans(self) -> list[Span]:
        """The extents with their places in the parts, in the order of the bytes."""
        held: Counter[int] = Counter()
        spans = []
        for rank, start, stop in self.extents:
            spans.append(Span(start, stop, rank, held[rank]))
            held[rank] += stop - start
        return sorted(spans)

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


def spans_of(tensor: torch.Tensor, ranges: Iterable[tuple[int, int]]) -> Iterator[Span]:
    """Split byte ranges of a flat tensor where its extents end. A plain tensor is rank 0's part."""
    spans = tensor.spans if isinstance(tensor, ShardedTensor) else [Span(0, tensor.nbytes, 0, 0)]
    for start, stop in ranges:
        number = bisect_right(spans, start, key=lambda span: span.stop)
        while number < len(spans) and (low := max(start, spans[number].start)) < stop:
            span = spans[number]
            high = min(stop, span.stop)
            yield Span(low, high, span.rank, span.place(low, high).start)
            number += 1


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return the bytes of a flat tensor that is not sharded, without a copy."""
    return tensor.view(torch.uint8).numpy().data


def copy_bytes(
    target: torch.Tensor, source: torch.Tensor, shift: int = 0, phase: Phase | None = None
) -> torch.Tensor:
    """Copy between flat tensors of which at least one is sharded, for all ranks at once. Return ``target``.

    Args:
        shift: Byte ``i`` of the source becomes byte ``i + shift`` of the target, where both exist.
        phase: The phase of a sync for which each rank's time counts.
    """
    sharded = source if isinstance(source, ShardedTensor) else target
    assert isinstance(sharded, ShardedTensor)
    moves = []
    for old in spans_of(source, [(max(0, -shift), target.nbytes - shift)]):
        for new in spans_of(target, [(old.start + shift, old.stop + shift)]):
            place = old.place(new.start - shift, new.stop - shift)
            moves.append(Move(old.rank, place, new.rank, new.place(new.start, new.stop)))
    if moves:
        sharded.ranks.move(target.view(torch.uint8), source.view(torch.uint8), moves, phase)
    return target


def read_bytes(tensor: torch.Tensor, start: int, stop: int, phase: Phase | None = None) -> memoryview:
    """Return a byte range, without a copy unless the tensor is sharded."""
    if not isinstance(tensor, ShardedTensor):
        return memory_of(tensor)[start:stop]
    copy = buffer_pool.empty(len(range(tensor.nbytes)[start:stop]), torch.uint8)
    return memory_of(copy_bytes(copy, tensor, -start, phase))


def write_bytes(tensor: torch.Tensor, start: int, chunk: bytes) -> None:
    """Overwrite a byte range of a flat tensor, sharded or not."""
    if not isinstance(tensor, ShardedTensor):
        memory_of(tensor)[start : start + len(chunk)] = chunk
    elif chunk:
        copy_bytes(tensor, torch.frombuffer(bytearray(chunk), dtype=torch.uint8), start)


def chunks_of(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yield a flat tensor's bytes in order. Of a sharded tensor, this rank holds one ``WINDOW`` at a time."""
    for start in range(0, tensor.nbytes, WINDOW):
        yield read_bytes(tensor, start, start + WINDOW, "relay")


def unsharded(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values in this rank's memory."""
    if not isinstance(tensor, ShardedTensor):
        return tensor
    return copy_bytes(buffer_pool.empty(tensor.numel(), tensor.dtype), tensor, phase="relay")
