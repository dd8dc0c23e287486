"""The parts that the block-scaled codecs (int8, int4 and fp4) share: base class, packing, noise and compiled kernels."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from torchtitan_diloco.outer.codec.codec import Codec, Kernel, Wire, sum_in_lanes
from torchtitan_diloco.outer.kernels.jit import Loop, ready, want
from torchtitan_diloco.outer.kernels.tiles import int32
from torchtitan_diloco.outer.registry import LARGEST_BLOCK

FUSED_VALUES = 1 << 20
"""Chunk size of the compiled kernels. They pass over a chunk once, so call overhead matters more than the cache.

RDA's norms are added up chunk by chunk, so event tapes depend on this value.
"""

# lowbias32, by C. Wellons: https://nullprogram.com/blog/2018/07/31/ (public domain). The step is 2^32 / golden ratio.
NOISE_STEP = 0x9E3779B9
NOISE_MULTIPLIERS = (0x7FEB352D, 0x846CA68B)

WIDTH = 32
GROUP = 4096
"""``numba_sums`` adds the squares of each ``GROUP`` values into ``WIDTH`` partial sums."""


@dataclass(frozen=True, slots=True)
class BlockCodec(Codec):
    """A scale for each ``block`` consecutive values. Raises ValueError unless block is an even number from 2 to 65536."""

    block: int = 64
    stochastic: bool = False

    def __post_init__(self) -> None:
        if not 2 <= self.block <= LARGEST_BLOCK or self.block % 2:
            raise ValueError(f"block must be an even number from 2 to {LARGEST_BLOCK}, got {self.block}")

    @property
    def cached_values(self) -> int:
        return FUSED_VALUES

    @property
    def unit(self) -> int:
        return self.block


class Nibbles:
    """Packs ``size`` codes (even) into ``size / 2`` bytes: the value at the even position in the low four bits.

    Unpacking is one table lookup. ``levels`` are the 16 values that codes 0 to 15 stand for.
    """

    def __init__(self, size: int, levels: torch.Tensor, device: torch.device) -> None:
        byte = torch.arange(256)
        pairs = torch.stack([levels[byte & 15], levels[byte >> 4]], dim=1).to(device, torch.float32)
        self._pairs = pairs.contiguous().view(torch.int64).view(256)
        self._wide = torch.empty(size, dtype=torch.uint8, device=device)
        self._shifted = torch.empty(size // 2, dtype=torch.int16, device=device)
        self._mask = torch.tensor(15, dtype=torch.uint8, device=device)
        self._four = torch.tensor(4, dtype=torch.int16, device=device)
        self._index = torch.empty(size // 2, dtype=torch.int32, device=device)
        self._values = torch.empty(size // 2, dtype=torch.int64, device=device)

    def pack(self, codes: torch.Tensor, packed: torch.Tensor) -> None:
        """Pack the low four bits of the ``[size]`` integer ``codes`` into uint8 ``[size / 2]`` ``packed``."""
        self._wide.copy_(codes)
        self._wide.bitwise_and_(self._mask)
        both = self._wide.view(torch.int16)  # little-endian: the even position is the low byte
        torch.bitwise_right_shift(both, self._four, out=self._shifted)
        self._shifted.bitwise_or_(both)
        packed.copy_(self._shifted)

    def unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Return the levels of packed codes as float32 ``[size]``, valid until the next call."""
        self._index.copy_(packed)
        torch.index_select(self._pairs, 0, self._index, out=self._values)
        return self._values.view(torch.float32)


def noise_seed(run: str, slot: int, part: int, island: int) -> int:
    """Return a 64-bit seed that differs for every island, slot and part of a run.

    The seed is the 8-byte little-endian BLAKE2b of "<slot>:<part>:<island>:<run>" in UTF-8. ``part`` is the fragment index,
    offset by the fragment count for merged slices encoded by their owners.
    """
    name = f"{slot}:{part}:{island}:{run}".encode()
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "little")


def _as_int32(value: int) -> int:
    """The low 32 bits as torch's signed integer."""
    return (value & 0xFFFFFFFF ^ 0x80000000) - 0x80000000


class Noise:
    """Noise for stochastic rounding: 32 random bits for each of ``size`` consecutive positions.

    With a, b the low and high half of the seed and i the position, all modulo 2^32:
    z = i * NOISE_STEP + a;  z ^= z >> 16;  z *= M_0;  z ^= b;  z ^= z >> 15;  z *= M_1.  The high bits are the better ones.

    As a hash of seed and position, the noise is identical on any machine and thread count. ``torch.Generator`` does not
    guarantee this across versions and devices.
    """

    def __init__(self, size: int, bits: int, device: torch.device) -> None:
        """Prepare to draw ``bits`` bits (1 to 31) per position."""
        positions = torch.arange(size, dtype=torch.int64, device=device) * NOISE_STEP & 0xFFFFFFFF
        self._steps = ((positions ^ 0x80000000) - 0x80000000).to(torch.int32)
        self._bits = torch.empty_like(self._steps)
        self._shifted = torch.empty_like(self._steps)
        self._start, self._key = int32(0, device), int32(0, device)
        # torch shifts signed integers arithmetically; the masks remove the copies of the sign.
        self._shifts = {
            n: (int32(n, device), int32((1 << (32 - n)) - 1, device)) for n in (15, 16, 32 - bits)
        }
        self._last = 32 - bits
        self._multipliers = [int32(_as_int32(m), device) for m in NOISE_MULTIPLIERS]

    def _shift(self, count: int, out: torch.Tensor) -> torch.Tensor:
        shift, mask = self._shifts[count]
        return torch.bitwise_right_shift(self._bits, shift, out=out).bitwise_and_(mask)

    def draw(self, seed: int, first: int) -> torch.Tensor:
        """Return int32 ``[size]`` random bits for the positions from ``first``, valid until the next call."""
        z, shifted = self._bits, self._shifted
        torch.add(self._steps, self._start.fill_(_as_int32(first * NOISE_STEP + seed)), out=z)
        z.bitwise_xor_(self._shift(16, shifted))
        z.mul_(self._multipliers[0]).bitwise_xor_(self._key.fill_(_as_int32(seed >> 32)))
        z.bitwise_xor_(self._shift(15, shifted))
        z.mul_(self._multipliers[1])
        return self._shift(self._last, z)


def compiled(kernel: Kernel, wire: str, block: int, stochastic: bool, device: torch.device) -> Kernel:
    """On a CPU, wrap the kernel to use compiled code once that is ready. ``wire`` is "int8", "int4" or "fp4"."""
    if device.type != "cpu":
        return kernel
    want("step_sgd")  # numba is being loaded anyway
    return CompiledKernel(kernel, wire, block, stochastic)


class FusedSums(Kernel):
    """Adds a kernel of ``numba_sums``, which serves once it has been requested and compiled."""

    def _set_up(self, wire: str, block: int) -> None:
        self._name, self._block = f"sum_{wire}", block
        self._squares = np.empty(-(-self.size // GROUP) * WIDTH, np.float32)

    def fused_sum(
        self,
        buffers: Sequence[torch.Tensor],
        starts: Sequence[int],
        shares: Sequence[float],
        out: torch.Tensor,
    ) -> bool:
        return out.is_cpu and self._run_fused(buffers, starts, shares, out.data_ptr(), square=False)

    def fused_square(
        self, buffers: Sequence[torch.Tensor], starts: Sequence[int], shares: Sequence[float]
    ) -> float | None:
        is_done = self._run_fused(buffers, starts, shares, self._squares.ctypes.data, square=True)
        return float(self._squares.astype(np.float64).sum()) if is_done else None

    def square(self, tile: torch.Tensor) -> float:
        return sum_in_lanes(tile.square_().numpy(), GROUP // WIDTH, WIDTH)

    def _run_fused(
        self, buffers: Sequence[torch.Tensor], starts: Sequence[int], shares: Sequence[float], out: int, square: bool
    ) -> bool:  # fmt: skip
        """The kernel takes addresses, so the plan must have checked the sizes of all tensors."""
        loop = None if self._block % WIDTH else ready(self._name)
        if loop is None or len(buffers) != len(shares) or not all(buffer.is_cpu for buffer in buffers):
            return False
        wires = np.array(
            [buffer.data_ptr() + start for buffer in buffers for start in (starts[0], starts[-1])], np.uint64
        )
        loop(wires, np.array(shares, np.float64), self._block, self.size, out, square)
        return True


class CompiledKernel(FusedSums):
    """A numba kernel (see ``outer.kernels.jit``), which is faster than the torch kernel and bitwise identical."""

    def __init__(self, otherwise: Kernel, wire: str, block: int, stochastic: bool) -> None:
        """Use the kernel ``otherwise`` until compilation finishes."""
        self.size = otherwise.size
        self._stochastic, self._otherwise = stochastic, otherwise
        self._encode, self._decode = want(f"encode_{wire}"), want(f"decode_{wire}")
        self._set_up(wire, block)
        if block % WIDTH == 0:
            want(self._name)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        if not self._encode.done() or (loop := self._encode.result()) is None:
            return self._otherwise.encode(values, wire, seed, first)
        scales, codes = wire
        start, key = (first * NOISE_STEP + seed) & 0xFFFFFFFF, seed >> 32
        arrays = values.numpy(), scales.numpy(), codes.numpy()
        loop(*arrays, self._block, self._stochastic, start, key)

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        if (loop := self._decoder()) is None:
            return self._otherwise.decode(wire, out, share)
        self._sum(loop, wire, out, share, add=False)

    def add(self, wire: Wire, total: torch.Tensor, share: torch.Tensor | None, scratch: torch.Tensor) -> None:
        if (loop := self._decoder()) is None:
            return self._otherwise.add(wire, total, share, scratch)
        self._sum(loop, wire, total, share, add=True)

    def _decoder(self) -> Loop | None:
        return self._decode.result() if self._decode.done() else None

    def _sum(self, loop: Loop, wire: Wire, out: torch.Tensor, share: torch.Tensor | None, add: bool) -> None:
        scales, codes = wire
        part = 1.0 if share is None else share.item()
        loop(scales.numpy(), codes.numpy(), part, out.numpy(), self._block, add)
