"""The codec interface, and the plan that applies a codec to a long tensor in cache-sized chunks."""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from weakref import WeakValueDictionary

import numpy as np
import torch

from torchtitan_diloco.outer.kernels.tiles import PIECE, LazyTiles, Values, spread

CACHED_VALUES = PIECE
"""Chunk size on a CPU, in elements, for codecs that pass over a chunk many times."""

LAUNCHED_VALUES = 1 << 24
"""Chunk size on an accelerator, where kernel launches dominate and 256 MB of scratch is cheap."""


Wire = Sequence[torch.Tensor]
"""Encoded values: one possibly unaligned uint8 tensor per section of the codec's layout."""


class Kernel(ABC):
    """The arithmetic of a codec on exactly ``size`` values (a multiple of the codec's unit), and its scratch."""

    size: int

    @abstractmethod
    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        """Encode float32 ``[size]`` values without modifying them. ``first``, their tensor offset, indexes the noise."""

    @abstractmethod
    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        """Write the decoded values, times the optional 0-D ``share``, to float32 ``[size]`` ``out``.

        Block codecs fold the share into the scales, which saves a pass over the values.
        """

    def add(self, wire: Wire, total: torch.Tensor, share: torch.Tensor | None, scratch: torch.Tensor) -> None:
        """Add the result of ``decode`` to ``total``, overwriting ``scratch``. Both are float32 ``[size]``."""
        self.decode(wire, scratch, share)
        total.add_(scratch)

    def fused_sum(
        self,
        buffers: Sequence[torch.Tensor],
        starts: Sequence[int],
        shares: Sequence[float],
        out: torch.Tensor,
    ) -> bool:
        """Compute a weighted sum in one pass if the kernel can, and return whether it did.

        ``starts`` has the offset of each section, which is the same in all ``buffers``.
        """
        return False

    def fused_square(
        self, buffers: Sequence[torch.Tensor], starts: Sequence[int], shares: Sequence[float]
    ) -> float | None:
        """Like ``fused_sum``, but return only the sum's ``square``, or None."""
        return None

    def square(self, tile: torch.Tensor) -> float:
        """Return the squared L2 norm of a CPU tile, with the same bits on any thread count. Overwrites the tile."""
        return sum_in_lanes(tile.square_().numpy(), 64, 4096)


def sum_in_lanes(values: np.ndarray, rows: int, width: int) -> float:
    """Add each ``rows`` rows of ``width`` values in float32, and the results in float64. Event tapes depend on this order."""
    if rest := -len(values) % width:
        values = np.pad(values, (0, rest))
    whole = len(values) // (rows * width) * rows * width
    with np.errstate(all="ignore"):
        sums = values[:whole].reshape(-1, rows, width).sum(axis=1).ravel()
        if whole < len(values):
            sums = np.concatenate([sums, values[whole:].reshape(-1, width).sum(axis=0)])
        return float(sums.astype(np.float64).sum())


class Codec(ABC):
    """Settings of one encoding. Immutable, and equal on every island of a run.

    An encoding is a sequence of unpadded sections, for example all scales followed by all codes.
    """

    stochastic: bool = False
    """Whether rounding draws noise, so that ``Plan.encode`` needs a seed."""

    is_plain: bool = False
    """Whether an encoding is the float32 values themselves."""

    @property
    def cached_values(self) -> int:
        """Chunk size on a CPU, in elements."""
        return CACHED_VALUES

    @property
    @abstractmethod
    def unit(self) -> int:
        """Number of values encoded together. A tensor may be split at multiples of it."""

    @abstractmethod
    def sections(self, numel: int) -> tuple[int, ...]:
        """Bytes of each section for ``numel`` values; linear in ``numel`` between multiples of ``unit``."""

    @abstractmethod
    def kernel(self, size: int, device: torch.device) -> Kernel:
        """Allocate a kernel for ``size`` values, a multiple of ``unit``."""

    def nbytes(self, numel: int) -> int:
        """Return the exact encoded size of any ``numel`` values."""
        return sum(self.sections(numel))

    def prepare(
        self, numel: int, device: torch.device | str = "cpu", cached_values: int | None = None
    ) -> "Plan":
        """Build a plan for tensors of ``numel`` values on ``device``, and allocate the scratch memory of one thread.

        ``cached_values`` overrides the device's chunk size. It affects speed and memory, never the result.
        """
        return Plan(self, numel, torch.device(device), cached_values)


def check_flat(tensor: torch.Tensor, dtype: torch.dtype, numel: int) -> None:
    """Raise ValueError unless the tensor is contiguous, 1-D, and of this dtype and length."""
    if tensor.dtype != dtype or tensor.shape != (numel,) or not tensor.is_contiguous():
        raise ValueError(
            f"expected a contiguous {dtype} tensor of shape ({numel},), "
            f"got {tensor.dtype} of shape {tuple(tensor.shape)}"
        )


@dataclass(frozen=True, slots=True)
class Chunk:
    """Values ``start : stop`` of the tensor, and the bytes ``low : high`` of the encoding in each section."""

    start: int
    stop: int
    kernel: Kernel
    bytes: tuple[tuple[int, int], ...]


class _Scratch:
    """A kernel for ``size`` values and the buffers around it, for one thread at a time."""

    def __init__(self, codec: Codec, size: int, device: torch.device) -> None:
        self.kernel = codec.kernel(size, device)
        self.share = torch.empty((), device=device)
        self.values, self.decoded = torch.empty(size, device=device), torch.empty(size, device=device)
        self.wire = [torch.empty(n, dtype=torch.uint8, device=device) for n in codec.sections(size)]


_idle: WeakValueDictionary[tuple[int, int, torch.device], deque[_Scratch]] = WeakValueDictionary()
"""The scratch memory that no thread is using, by codec object, size and device. The plans that share it keep it alive."""


class Plan:
    """Encode and decode tensors of one length, on all threads. Only the first use by a further thread allocates.

    Several threads may use a plan at once. Buffers need no alignment. Methods raise ValueError if a tensor has the wrong
    length or dtype, or is not contiguous.
    """

    def __init__(self, codec: Codec, numel: int, device: torch.device, cached_values: int | None) -> None:
        if numel < 0:
            raise ValueError(f"a tensor cannot have {numel} values")
        if cached_values is None:
            cached_values = codec.cached_values if device.type == "cpu" else LAUNCHED_VALUES
        self.codec = codec
        self.numel = numel
        self.dtype = torch.float32
        self.nbytes = codec.nbytes(numel)
        self._device, self._cached_values = device, cached_values
        self._bases = list(accumulate(codec.sections(numel), initial=0))[:-1]
        self._idle: dict[int, deque[_Scratch]] = {}
        tiles = self.tiles()
        for here in tiles[:1] + tiles[-1:]:
            with self._chunk(here):
                pass

    def tiles(self, part: slice | None = None, unit: int = 1) -> list[slice]:
        """Split the tensor, or a ``part`` of it, into cache-sized tiles at multiples of the codec's unit and of ``unit``."""
        part, unit = part or slice(0, self.numel), math.lcm(unit, self.codec.unit)
        size = max(1, self._cached_values // unit) * unit
        return [slice(start, min(start + size, part.stop)) for start in range(part.start, part.stop, size)]

    @contextmanager
    def _chunk(self, here: slice) -> Iterator[tuple[Chunk, _Scratch]]:
        """Locate a tile in the encoding, and lend scratch memory for it."""
        codec, size = self.codec, -(-(here.stop - here.start) // self.codec.unit) * self.codec.unit
        if not 0 <= here.start < here.stop <= self.numel or here.start % codec.unit:
            raise ValueError(f"{here} is not a tile of {self.numel} values in units of {codec.unit}")
        if (idle := self._idle.get(size)) is None:
            idle = self._idle[size] = _idle.setdefault((id(codec), size, self._device), deque())
        try:
            scratch = idle.pop()
        except IndexError:
            scratch = _Scratch(codec, size, self._device)
        low, high = codec.sections(here.start), codec.sections(here.stop)
        places = tuple((b + lo, b + hi) for b, lo, hi in zip(self._bases, low, high, strict=True))
        try:
            yield Chunk(here.start, here.stop, scratch.kernel, places), scratch
        finally:
            idle.append(scratch)

    def _each_tile(self, work: Callable[[slice], None]) -> None:
        spread(work, self.tiles(), self.numel if self._device.type == "cpu" else 0)

    def encode(
        self,
        values: torch.Tensor | Values,
        buffer: torch.Tensor,
        seed: int | None = None,
        error: torch.Tensor | None = None,
        first: int = 0,
    ) -> None:
        """Encode ``values`` (float32 ``[numel]``, finite) into ``buffer`` (uint8 ``[nbytes]``).

        A non-finite value raises nothing, but its block (with fp32 and bf16, only that value) decodes as non-finite.

        Args:
            values: A tensor or, on a CPU and without ``error``, the whole ``Values`` sequence to read the slice from.
            seed: Seed for stochastic rounding (see ``noise_seed``).
            error: Receives values - decoded, more cheaply than a separate decode. Float32 ``[numel]``; may alias ``values``.
            first: Offset of this slice in the whole tensor, a multiple of the codec's unit. Indexes the noise.
        """
        self.check(values, buffer, seed)
        if error is not None:
            check_flat(error, torch.float32, self.numel)
            if not isinstance(values, torch.Tensor):
                raise ValueError("computing the encoding error requires values to be a tensor")

        def encode(here: slice) -> None:
            if isinstance(values, torch.Tensor):
                lost = None if error is None else error[here]
                self.encode_tile(here, values[here], buffer, seed, lost, first)
            else:
                read = partial(values.read, slice(first + here.start, first + here.stop))
                self.encode_tile(here, read, buffer, seed, first=first)

        self._each_tile(encode)

    def encode_tile(
        self,
        here: slice,
        values: torch.Tensor | Callable[[torch.Tensor], None],
        buffer: torch.Tensor,
        seed: int | None = None,
        error: torch.Tensor | None = None,
        first: int = 0,
    ) -> None:
        """Like ``encode``, for one of ``tiles``. ``values`` may be a function that writes them to its argument.

        ``values`` and ``error`` have the tile's length, and ``buffer`` holds the whole encoding.
        """
        count = here.stop - here.start
        check_flat(buffer, torch.uint8, self.nbytes)
        with self._chunk(here) as (chunk, scratch):
            kernel, part = (
                chunk.kernel,
                values if isinstance(values, torch.Tensor) else scratch.values[:count],
            )
            check_flat(part, torch.float32, count)
            if not isinstance(values, torch.Tensor):
                values(part)
            wire = sections = [buffer[low:high] for low, high in chunk.bytes]
            if count == kernel.size:
                kernel.encode(part, wire, seed or 0, first + here.start)
            else:  # zeros pad a partial block
                scratch.values[:count].copy_(part)
                scratch.values[count:].zero_()
                wire = scratch.wire
                kernel.encode(scratch.values, wire, seed or 0, first + here.start)
                for section, padded in zip(sections, wire, strict=True):
                    section.copy_(padded[: section.numel()])
            if error is not None:
                kernel.decode(wire, scratch.decoded)
                torch.sub(part, scratch.decoded[:count], out=error)

    def decode(self, buffer: torch.Tensor, out: torch.Tensor) -> None:
        """Decode ``buffer`` (uint8 ``[nbytes]``) into ``out`` (float32 ``[numel]``).

        The result is bitwise identical on any CPU and thread count. Buffers are not validated, so one from another program
        may decode to non-finite values.
        """
        self._check_all([buffer], out)
        self._each_tile(lambda here: self.sum_tile(here, [buffer], None, out[here]))

    def decode_scaled(self, buffer: torch.Tensor, share: float, out: torch.Tensor) -> None:
        """``out = share * decoded``, each product rounded to float32."""
        self.weighted_sum([buffer], [share], out)

    def decode_add(self, buffer: torch.Tensor, share: float, accumulator: torch.Tensor) -> None:
        """``accumulator += share * decoded``, product and sum each rounded to float32, in one pass over memory."""

        def add(here: slice) -> None:
            with self._chunk(here) as (chunk, scratch):
                self._decode_chunk(chunk, scratch, buffer, accumulator[here], share, add=True)

        self._check_all([buffer], accumulator)
        self._each_tile(add)

    @property
    def in_place(self) -> bool:
        """Whether the output of a weighted sum may alias one of its buffers."""
        return self.codec.is_plain

    def weighted_sum(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float], out: torch.Tensor
    ) -> None:
        """``out = (share_0 * decoded_0 + share_1 * decoded_1) + ...``: ``decode_scaled`` of the first, then ``decode_add``
        of the others in turn, bit for bit, with ``out`` going through memory once."""
        self._check_all(buffers, out)
        self._each_tile(lambda here: self.sum_tile(here, buffers, shares, out[here]))

    def sum_by_pieces(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float] | None, out: torch.Tensor
    ) -> LazyTiles:
        """Compute ``weighted_sum`` lazily, yielding each range of ``out`` when it is complete. See also ``sum_tile``."""
        self._check_all(buffers, out)
        return LazyTiles(
            (here, partial(self.sum_tile, here, buffers, shares, out[here])) for here in self.tiles()
        )

    def sum_tile(
        self, here: slice, buffers: Sequence[torch.Tensor], shares: Sequence[float] | None, out: torch.Tensor
    ) -> None:
        """Write one of ``tiles`` of a ``weighted_sum`` to ``out``, of that length. Without shares, ``decode`` one buffer."""
        self._check_all(buffers)
        check_flat(out, torch.float32, here.stop - here.start)
        with self._chunk(here) as (chunk, scratch):
            is_whole, starts = out.numel() == chunk.kernel.size, [low for low, _ in chunk.bytes]
            if is_whole and chunk.kernel.fused_sum(buffers, starts, shares or [1.0], out):
                return
            if self.codec.is_plain and shares:
                return self._sum_numbers(chunk, scratch, buffers, shares, out)
            factors: Sequence[float | None] = shares if shares else [None]
            for number, (buffer, share) in enumerate(zip(buffers, factors, strict=True)):
                self._decode_chunk(chunk, scratch, buffer, out, share, add=number > 0)

    def square_tile(self, here: slice, buffers: Sequence[torch.Tensor], shares: Sequence[float]) -> float:
        """Return the squared L2 norm of ``sum_tile``. CPU only."""
        self._check_all(buffers)
        with self._chunk(here) as (chunk, scratch):
            count, starts = here.stop - here.start, [low for low, _ in chunk.bytes]
            square = (
                chunk.kernel.fused_square(buffers, starts, shares) if count == chunk.kernel.size else None
            )
            if square is None:
                self.sum_tile(here, buffers, shares, scratch.values[:count])
                square = chunk.kernel.square(scratch.values[:count])
        return square

    def _sum_numbers(
        self, chunk: Chunk, scratch: _Scratch, buffers: Sequence[torch.Tensor], shares: Sequence[float], out: torch.Tensor
    ) -> None:  # fmt: skip
        """Sum float32 encodings. All inputs are read before the write, because ``out`` may alias one."""
        (low, high), total, product = chunk.bytes[0], scratch.values, scratch.decoded
        for i, (buffer, share) in enumerate(zip(buffers, shares, strict=True)):
            last, encoded = out if i == len(buffers) - 1 else total, buffer[low:high]
            if encoded.data_ptr() % self.dtype.itemsize or encoded.storage_offset() % self.dtype.itemsize:
                encoded = scratch.wire[0].copy_(encoded)
            torch.mul(encoded.view(self.dtype), scratch.share.fill_(share), out=product if i else last)
            if i:
                torch.add(total, product, out=last)

    def _decode_chunk(
        self, chunk: Chunk, scratch: _Scratch, buffer: torch.Tensor, target: torch.Tensor, share: float | None, add: bool
    ) -> None:  # fmt: skip
        kernel, count = chunk.kernel, target.numel()
        factor = None if share is None else scratch.share.fill_(share)
        wire = [buffer[low:high] for low, high in chunk.bytes]
        if count != kernel.size:
            for section, padded in zip(wire, scratch.wire, strict=True):
                padded[: section.numel()].copy_(section)
            kernel.decode(scratch.wire, scratch.decoded, factor)
            (target.add_ if add else target.copy_)(scratch.decoded[:count])
        elif add:
            kernel.add(wire, target, factor, scratch.decoded)
        else:
            kernel.decode(wire, target, factor)

    def _check_all(self, buffers: Sequence[torch.Tensor], out: torch.Tensor | None = None) -> None:
        for buffer in buffers:
            check_flat(buffer, torch.uint8, self.nbytes)
        if out is not None:
            check_flat(out, torch.float32, self.numel)

    def check(self, values: torch.Tensor | Values, buffer: torch.Tensor, seed: int | None) -> None:
        """Raise ValueError where ``encode`` would."""
        if isinstance(values, torch.Tensor):
            check_flat(values, torch.float32, self.numel)
        check_flat(buffer, torch.uint8, self.nbytes)
        if self.codec.stochastic and seed is None:
            raise ValueError("stochastic rounding needs a seed")
