"""The codec interface, and the plan that applies a codec to a long tensor in cache-sized chunks."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import torch

from torchtitan_diloco.outer.kernels.flat_view import Values
from torchtitan_diloco.outer.kernels.tiles import PIECE

CACHED_VALUES = PIECE
"""Chunk size on a CPU, in elements."""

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


class Codec(ABC):
    """Settings of one encoding. Immutable, and equal on every island of a run.

    An encoding is a sequence of unpadded sections, for example all scales followed by all codes.
    """

    stochastic: bool = False
    """Whether rounding draws noise, so that ``Plan.encode`` needs a seed."""

    is_plain: bool = False
    """Whether an encoding is the float32 values themselves."""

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
        """Build a plan for tensors of ``numel`` values on ``device``, and allocate all its scratch memory.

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


class Plan:
    """Encode and decode tensors of one length without allocating. Not thread-safe, because it holds scratch memory.

    Buffers need no alignment. All methods raise ValueError if a tensor has the wrong length or dtype, or is not contiguous.
    """

    def __init__(self, codec: Codec, numel: int, device: torch.device, cached_values: int | None) -> None:
        if numel < 0:
            raise ValueError(f"a tensor cannot have {numel} values")
        if cached_values is None:
            cached_values = CACHED_VALUES if device.type == "cpu" else LAUNCHED_VALUES
        self.codec = codec
        self.numel = numel
        self.dtype = torch.float32
        self.nbytes = codec.nbytes(numel)
        size = max(1, cached_values // codec.unit) * codec.unit
        tail = -(-(numel % size) // codec.unit) * codec.unit
        self._chunks = self._cut(
            size,
            codec.kernel(size, device) if numel >= size else None,
            codec.kernel(tail, device) if tail else None,
        )
        # The tail stays zero and pads a partial block.
        self._padded = torch.zeros(tail, device=device)
        self._padded_wire = [torch.empty(n, dtype=torch.uint8, device=device) for n in codec.sections(tail)]
        self._share = torch.empty((), device=device)
        self._decoded = torch.empty(size if numel >= size else tail, device=device)
        self._total = torch.empty_like(self._decoded if codec.is_plain else self._share)

    def _cut(self, size: int, full: Kernel | None, tail: Kernel | None) -> tuple[Chunk, ...]:
        lengths = self.codec.sections(self.numel)
        bases = list(accumulate(lengths, initial=0))[:-1]
        chunks = []
        for start in range(0, self.numel, size):
            stop = min(start + size, self.numel)
            kernel = full if stop - start == size else tail
            assert kernel is not None
            low, high = self.codec.sections(start), self.codec.sections(stop)
            places = tuple((b + lo, b + hi) for b, lo, hi in zip(bases, low, high, strict=True))
            chunks.append(Chunk(start, stop, kernel, places))
        return tuple(chunks)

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
        for chunk in self._chunks:
            kernel, here = chunk.kernel, slice(chunk.start, chunk.stop)
            count = chunk.stop - chunk.start
            part = self._part(values, here, first)
            wire = sections = [buffer[low:high] for low, high in chunk.bytes]
            if count == kernel.size:
                kernel.encode(part, wire, seed or 0, first + chunk.start)
            else:
                self._padded[:count].copy_(part)
                wire = self._padded_wire
                kernel.encode(self._padded, wire, seed or 0, first + chunk.start)
                for section, padded in zip(sections, wire, strict=True):
                    section.copy_(padded[: section.numel()])
            if error is not None:
                kernel.decode(wire, self._decoded[: kernel.size])
                torch.sub(part, self._decoded[:count], out=error[here])

    def decode(self, buffer: torch.Tensor, out: torch.Tensor) -> None:
        """Decode ``buffer`` (uint8 ``[nbytes]``) into ``out`` (float32 ``[numel]``).

        The result is bitwise identical on any CPU and thread count. Buffers are not validated, so one from another program
        may decode to non-finite values.
        """
        self._decode(buffer, out, None, add=False)

    def decode_scaled(self, buffer: torch.Tensor, share: float, out: torch.Tensor) -> None:
        """``out = share * decoded``, each product rounded to float32."""
        self._decode(buffer, out, share, add=False)

    def decode_add(self, buffer: torch.Tensor, share: float, accumulator: torch.Tensor) -> None:
        """``accumulator += share * decoded``, product and sum each rounded to float32, in one pass over memory."""
        self._decode(buffer, accumulator, share, add=True)

    @property
    def in_place(self) -> bool:
        """Whether the output of a weighted sum may alias one of its buffers."""
        return self.codec.is_plain

    def weighted_sum(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float], out: torch.Tensor
    ) -> None:
        """``out = (share_0 * decoded_0 + share_1 * decoded_1) + ...``: ``decode_scaled`` of the first, then ``decode_add``
        of the others in turn, bit for bit, with ``out`` going through memory once."""
        for _ in self.sum_by_pieces(buffers, shares, out):
            pass

    def sum_by_pieces(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float], out: torch.Tensor
    ) -> Iterator[slice]:
        """Compute ``weighted_sum`` lazily, yielding each range of ``out`` when it is complete."""
        for buffer in buffers:
            check_flat(buffer, torch.uint8, self.nbytes)
        check_flat(out, torch.float32, self.numel)
        numbers = self._numbers(buffers)
        for chunk in self._chunks:
            target = out[chunk.start : chunk.stop]
            if numbers:
                self._sum_numbers(chunk, numbers, shares, target)
            else:
                for number, (buffer, share) in enumerate(zip(buffers, shares, strict=True)):
                    self._decode_chunk(chunk, buffer, target, share, add=number > 0)
            yield slice(chunk.start, chunk.stop)

    def _numbers(self, buffers: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """View the buffers as float32 if they need no decoding."""
        if not self.codec.is_plain:
            return []
        size = self.dtype.itemsize
        return [(b if b.data_ptr() % size == 0 else b.clone()).view(self.dtype) for b in buffers]

    def _sum_numbers(
        self, chunk: Chunk, numbers: Sequence[torch.Tensor], shares: Sequence[float], target: torch.Tensor
    ) -> None:
        """Sum one chunk. All inputs are read before the write, because the target may alias one."""
        here, count = slice(chunk.start, chunk.stop), target.numel()
        total, product = self._total[:count], self._decoded[:count]
        for i, (values, share) in enumerate(zip(numbers, shares, strict=True)):
            last = target if i == len(numbers) - 1 else total
            torch.mul(values[here], self._share.fill_(share), out=product if i else last)
            if i:
                torch.add(total, product, out=last)

    def _decode(self, buffer: torch.Tensor, out: torch.Tensor, share: float | None, *, add: bool) -> None:
        check_flat(buffer, torch.uint8, self.nbytes)
        check_flat(out, torch.float32, self.numel)
        for chunk in self._chunks:
            self._decode_chunk(chunk, buffer, out[chunk.start : chunk.stop], share, add)

    def _decode_chunk(
        self, chunk: Chunk, buffer: torch.Tensor, target: torch.Tensor, share: float | None, add: bool
    ) -> None:
        kernel, count = chunk.kernel, target.numel()
        factor = None if share is None else self._share.fill_(share)
        wire, decoded = [buffer[low:high] for low, high in chunk.bytes], self._decoded[: kernel.size]
        if count != kernel.size:
            for section, padded in zip(wire, self._padded_wire, strict=True):
                padded[: section.numel()].copy_(section)
            kernel.decode(self._padded_wire, decoded, factor)
            (target.add_ if add else target.copy_)(decoded[:count])
        elif add:
            kernel.add(wire, target, factor, decoded)
        else:
            kernel.decode(wire, target, factor)

    def _part(self, values: torch.Tensor | Values, here: slice, first: int) -> torch.Tensor:
        """Return one chunk of the input, valid until the next call."""
        if isinstance(values, torch.Tensor):
            return values[here]
        part = self._decoded[: here.stop - here.start]
        values.read(slice(first + here.start, first + here.stop), part)
        return part

    def check(self, values: torch.Tensor | Values, buffer: torch.Tensor, seed: int | None) -> None:
        """Raise ValueError where ``encode`` would."""
        if isinstance(values, torch.Tensor):
            check_flat(values, torch.float32, self.numel)
        check_flat(buffer, torch.uint8, self.nbytes)
        if self.codec.stochastic and seed is None:
            raise ValueError("stochastic rounding needs a seed")
