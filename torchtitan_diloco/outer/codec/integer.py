"""int8 and int4: integers with one scale for a block of consecutive values.

Layout: ceil(numel / block) scales (bfloat16, little-endian), then the codes of all values: one signed byte each (int8), or
two's complement in half a byte, the even position in the low half (int4; an odd number of values leaves a zero half).

A block's scale is absmax / qmax rounded up to bfloat16, so no code exceeds qmax (127 or 7) and the float32 product
code * scale is exact. Two bytes a scale let blocks be half as long as float32 scales would: a smaller error for the same
bytes. value -> code is value * (1 / scale), rounded to the nearest integer (ties to even) or stochastically.
A block whose absmax is below 2^-100 is sent as zeros; one that holds NaN or infinity gets the scale NaN.
"""

from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.codec.blocks import BlockCodec, Nibbles, Noise, compiled
from torchtitan_diloco.outer.codec.codec import Kernel, Wire
from torchtitan_diloco.outer.kernels.tiles import float32, int32

TINY = 2.0**-100
"""Below this, scales and products could be subnormal, and flushing subnormals is a per-process setting."""

HUGE = 2.0**120
"""Above this, scales could overflow. Non-finite values also compare above it."""

LARGEST = torch.finfo(torch.float32).max


@dataclass(frozen=True, slots=True)
class Int8(BlockCodec):
    """8-bit integers; 1 + 2 / block bytes a value."""

    def sections(self, numel: int) -> tuple[int, ...]:
        return 2 * -(-numel // self.block), numel

    def kernel(self, size: int, device: torch.device) -> Kernel:
        kernel = Int8Kernel(size, self.block, self.stochastic, device)
        return compiled(kernel, "int8", self.block, self.stochastic, device)


@dataclass(frozen=True, slots=True)
class Int4(BlockCodec):
    """4-bit integers, -7 to 7; 1/2 + 2 / block bytes a value."""

    def sections(self, numel: int) -> tuple[int, ...]:
        return 2 * -(-numel // self.block), -(-numel // 2)

    def kernel(self, size: int, device: torch.device) -> Kernel:
        kernel = Int4Kernel(size, self.block, self.stochastic, device)
        return compiled(kernel, "int4", self.block, self.stochastic, device)


class Quantizer:
    """Block-wise integer quantizer for ``size`` values in rows of ``block``."""

    def __init__(self, size: int, block: int, qmax: int, stochastic: bool, device: torch.device) -> None:
        rows = size // block
        self.shape = (rows, block)
        self._qmax = qmax
        # The largest bfloat16 that times qmax does not overflow.
        largest = torch.tensor(LARGEST / qmax).view(torch.int32).bitwise_and_(~0xFFFF)
        self._largest_scale = float(largest.view(torch.float32))
        self._inverse_qmax = float32(1 / qmax, device)
        self._tiny_limit, self._zero = float32(TINY, device), float32(0.0, device)
        self._below, self._kept = int32(0xFFFF, device), int32(~0xFFFF, device)
        self._unit = float32(2.0**-24, device)
        self._rounded = torch.empty(rows, dtype=torch.bfloat16, device=device)
        self._rounded_bytes = self._rounded.view(torch.uint8)
        self._absmax, self._scale, self._inverse = torch.empty(3, rows, device=device)
        self._range = tuple(torch.empty(2, device=device))
        self._tiny = torch.empty(rows, dtype=torch.bool, device=device)
        self._scaled = torch.empty(size, device=device)
        # Cache the views: creating one costs as much as an operation on a thousand values.
        self._rows = self._scaled.view(self.shape)
        self._row_bits, self._scale_bits = self._rows.view(torch.int32), self._scale.view(torch.int32)
        self._absmax_bits = self._absmax.view(torch.int32)
        self._row_scale: torch.Tensor = self._scale.view(-1, 1)
        self._row_inverse = self._inverse.view(-1, 1)
        self._noise = Noise(size, 24, device) if stochastic else None

    def quantize(self, values: torch.Tensor, scales: torch.Tensor, seed: int, first: int) -> torch.Tensor:
        """Write the uint8 ``scales`` and return the integer codes as float32 ``[size]``, valid until the next call."""
        scaled = self._scaled
        torch.abs(values, out=scaled)
        # As integers, since magnitudes are ordered like their bits, NaN above infinity; that is a third faster.
        torch.amax(self._row_bits, 1, out=self._absmax_bits)
        self._choose_scales()
        scales.copy_(self._rounded_bytes)
        torch.mul(values.view(self.shape), self._row_inverse, out=self._rows)
        if self._noise is None:
            return scaled.round_()
        # floor(v + u) with u in [0, 1) is v on average; the sum is rounded at 2^-18 of a step, which is the bias.
        uniform = self._uniform(self._noise.draw(seed, first))
        return scaled.add_(uniform).floor_().clamp_(-self._qmax, self._qmax)

    def _choose_scales(self) -> None:
        absmax, scale, inverse = self._absmax, self._scale, self._inverse
        torch.aminmax(absmax, out=self._range)
        least, most = self._range
        ordinary = (
            least.item() >= TINY and most.item() <= HUGE
        )  # the common case; per-block comparison is slow
        # Multiply, because division by a scalar rounds differently across accelerators.
        torch.mul(absmax, self._inverse_qmax, out=scale)
        self._scale_bits.add_(self._below).bitwise_and_(self._kept)
        if not ordinary:
            torch.lt(absmax, self._tiny_limit, out=self._tiny)
            scale.clamp_(max=self._largest_scale).masked_fill_(self._tiny, 0.0)
            scale.add_(absmax.mul_(self._zero))  # 0 * infinity and 0 * NaN are NaN
        self._rounded.copy_(scale)
        torch.reciprocal(scale, out=inverse)
        if not ordinary:
            inverse.masked_fill_(self._tiny, 0.0)

    def _uniform(self, bits: torch.Tensor) -> torch.Tensor:
        """24 random bits as float32 in [0, 1), in place."""
        uniform = bits.view(torch.float32)
        uniform.copy_(bits).mul_(self._unit)
        return uniform

    def factors(self, scales: torch.Tensor, share: torch.Tensor | None) -> torch.Tensor:
        """Return ``share`` times the scales from ``quantize`` as float32 ``[rows, 1]``, valid until the next call."""
        self._rounded_bytes.copy_(scales)
        self._scale.copy_(self._rounded)
        if share is not None:
            self._scale.mul_(share)
        return self._row_scale


class Int8Kernel(Kernel):
    """A signed byte for each value."""

    def __init__(self, size: int, block: int, stochastic: bool, device: torch.device) -> None:
        self.size = size
        self._quantizer = Quantizer(size, block, 127, stochastic, device)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        scales, codes = wire
        codes.view(torch.int8).copy_(self._quantizer.quantize(values, scales, seed, first))

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        scales, codes = wire
        rows = out.copy_(codes.view(torch.int8)).view(self._quantizer.shape)
        rows.mul_(self._quantizer.factors(scales, share))


class Int4Kernel(Kernel):
    """Half a byte for each value. Code 8 (-8) is never sent, and decodes to -8 scales."""

    def __init__(self, size: int, block: int, stochastic: bool, device: torch.device) -> None:
        self.size = size
        self._quantizer = Quantizer(size, block, 7, stochastic, device)
        self._codes = torch.empty(size, dtype=torch.int8, device=device)
        levels = torch.tensor([*range(8), *range(-8, 0)], dtype=torch.float32)
        self._nibbles = Nibbles(size, levels, device)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        scales, packed = wire
        self._codes.copy_(self._quantizer.quantize(values, scales, seed, first))
        self._nibbles.pack(self._codes.view(torch.uint8), packed)

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        scales, packed = wire
        shape = self._quantizer.shape
        levels = self._nibbles.unpack(packed).view(shape)
        torch.mul(levels, self._quantizer.factors(scales, share), out=out.view(shape))
