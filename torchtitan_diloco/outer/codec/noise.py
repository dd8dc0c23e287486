"""Noise for stochastic rounding: a hash of seed and position, identical on any machine and thread count.

``torch.Generator`` does not guarantee this across versions and devices.
"""

import hashlib

import torch

from torchtitan_diloco.outer.kernels.constants import int32

# lowbias32, by C. Wellons: https://nullprogram.com/blog/2018/07/31/ (public domain). The step is 2^32 / golden ratio.
STEP = 0x9E3779B9
MULTIPLIERS = (0x7FEB352D, 0x846CA68B)


def noise_seed(run: str, slot: int, part: int, island: int) -> int:
    """Return a 64-bit seed that differs for every island, slot and part of a run.

    The seed is the 8-byte little-endian BLAKE2b of "<slot>:<part>:<island>:<run>" in UTF-8. ``part`` is the fragment index,
    offset by the fragment count for merged slices encoded by their owners.
    """
    name = f"{slot}:{part}:{island}:{run}".encode()
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "little")


def as_int32(value: int) -> int:
    """The low 32 bits as torch's signed integer."""
    return (value & 0xFFFFFFFF ^ 0x80000000) - 0x80000000


class Noise:
    """32 random bits for each of ``size`` consecutive positions.

    With a, b the low and high half of the seed and i the position, all modulo 2^32:
    z = i * STEP + a;  z ^= z >> 16;  z *= M_0;  z ^= b;  z ^= z >> 15;  z *= M_1.  The high bits are the better ones.
    """

    def __init__(self, size: int, bits: int, device: torch.device) -> None:
        """Prepare to draw ``bits`` bits (1 to 31) per position."""
        positions = torch.arange(size, dtype=torch.int64, device=device) * STEP & 0xFFFFFFFF
        self._steps = ((positions ^ 0x80000000) - 0x80000000).to(torch.int32)
        self._bits = torch.empty_like(self._steps)
        self._shifted = torch.empty_like(self._steps)
        self._start, self._key = int32(0, device), int32(0, device)
        # torch shifts signed integers arithmetically; the masks remove the copies of the sign.
        self._shifts = {
            n: (int32(n, device), int32((1 << (32 - n)) - 1, device)) for n in (15, 16, 32 - bits)
        }
        self._last = 32 - bits
        self._multipliers = [int32(as_int32(m), device) for m in MULTIPLIERS]

    def _shift(self, count: int, out: torch.Tensor) -> torch.Tensor:
        shift, mask = self._shifts[count]
        return torch.bitwise_right_shift(self._bits, shift, out=out).bitwise_and_(mask)

    def draw(self, seed: int, first: int) -> torch.Tensor:
        """Return int32 ``[size]`` random bits for the positions from ``first``, valid until the next call."""
        z, shifted = self._bits, self._shifted
        torch.add(self._steps, self._start.fill_(as_int32(first * STEP + seed)), out=z)
        z.bitwise_xor_(self._shift(16, shifted))
        z.mul_(self._multipliers[0]).bitwise_xor_(self._key.fill_(as_int32(seed >> 32)))
        z.bitwise_xor_(self._shift(15, shifted))
        z.mul_(self._multipliers[1])
        return self._shift(self._last, z)
