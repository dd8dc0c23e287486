"""fp32 and bf16: one number a value, no scales.

Layout: ``numel`` little-endian numbers of 4 or 2 bytes.
"""

from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.codec.blocks import FusedSums, Noise
from torchtitan_diloco.outer.codec.codec import Codec, Kernel, Wire
from torchtitan_diloco.outer.kernels.tiles import float32, int32


@dataclass(frozen=True, slots=True)
class Float32(Codec):
    """Lossless float32 encoding."""

    is_plain = True

    @property
    def unit(self) -> int:
        return 1

    def sections(self, numel: int) -> tuple[int, ...]:
        return (4 * numel,)

    def kernel(self, size: int, device: torch.device) -> Kernel:
        return Float32Kernel(size, device)


@dataclass(frozen=True, slots=True)
class BFloat16(Codec):
    """The nearest bfloat16 (ties to even), or one of its two neighbours at random.

    Values beyond the largest bfloat16 (3.39e38) become infinite, as in any cast.
    """

    stochastic: bool = False

    @property
    def unit(self) -> int:
        return 1

    def sections(self, numel: int) -> tuple[int, ...]:
        return (2 * numel,)

    def kernel(self, size: int, device: torch.device) -> Kernel:
        return (StochasticCastKernel if self.stochastic else CastKernel)(torch.bfloat16, size, device)


class CastKernel(Kernel):
    """torch's own conversion."""

    def __init__(self, dtype: torch.dtype, size: int, device: torch.device) -> None:
        self.size = size
        self._numbers = torch.empty(size, dtype=dtype, device=device)
        self._bytes = self._numbers.view(torch.uint8)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        self._numbers.copy_(values)
        wire[0].copy_(self._bytes)

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        self._bytes.copy_(wire[0])
        out.copy_(self._numbers)
        if share is not None:
            out.mul_(share)


class Float32Kernel(CastKernel, FusedSums):
    """Sums in one pass if a large fragment has asked for the kernel; see ``jit.want_outer_step``."""

    def __init__(self, size: int, device: torch.device) -> None:
        super().__init__(torch.float32, size, device)
        self._set_up("fp32", block=size)


class StochasticCastKernel(CastKernel):
    """Add 16 random bits below bfloat16's last bit, then truncate."""

    def __init__(self, dtype: torch.dtype, size: int, device: torch.device) -> None:
        super().__init__(dtype, size, device)
        self._noise = Noise(size, 16, device)
        self._rounded = torch.empty(size, device=device)
        self._poison = torch.empty(size, device=device)
        self._kept, self._zero = int32(~0xFFFF, device), float32(0.0, device)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        bits = self._rounded.view(torch.int32)
        torch.add(values.view(torch.int32), self._noise.draw(seed, first), out=bits)
        bits.bitwise_and_(self._kept)
        # The carry can turn a NaN into a number; 0 * NaN and 0 * infinity bring it back.
        torch.mul(values, self._zero, out=self._poison)
        super().encode(self._rounded.add_(self._poison), wire, seed, first)
