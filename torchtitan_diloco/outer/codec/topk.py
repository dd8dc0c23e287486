"""The top-k codecs, which send the k largest of every 4096 values with their indices (SparseLoCo, arXiv 2508.15706).

Magnitudes are compared as float32 bits without the sign and the lowest 12 (to one part in 2048), and ties go to the lower
index, so selection and order do not depend on the implementation. A partial last chunk is zero-padded to full size.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from torchtitan_diloco.outer.codec.codec import CACHED_VALUES, Codec, Kernel, Wire
from torchtitan_diloco.outer.codec.integer import Quantizer
from torchtitan_diloco.outer.kernels.tiles import int32
from torchtitan_diloco.outer.sparsity import CHUNK, DEFAULT_DENSITY, kept_per_chunk

MAGNITUDE_BITS = 0x7FFFF000

LEVEL_BYTES = 4
STEPS = 4095
"""``TopK2Bit`` rounds magnitudes to this many steps of the largest."""
LLOYD_ITERATIONS = 2
LARGEST_LEVEL = np.float32(torch.finfo(torch.bfloat16).max)

Floats = NDArray[np.float32]
Keys = NDArray[np.int32]


@dataclass(frozen=True, slots=True)
class TopK(Codec):
    """topk: send a fraction ``density`` of the values as 8-bit integers, in (2.5 k + 2) / 4096 bytes per value.

    Layout, with n = ceil(numel / 4096) chunks: n scales (bfloat16), n * k signed bytes, n * 3k/2 bytes of indices. The
    density is rounded to an even k. Values in a chunk are sorted by decreasing magnitude. Two 12-bit indices p, q take
    three bytes: p & 255, (p >> 8)|((q & 15) << 4), q >> 4.

    The k values are quantized as one int8 block. That costs 2.5 bytes per sent value instead of bfloat16's 3.5, with an
    error that is small next to that of sparsification. A chunk containing NaN or infinity sends only NaN.
    """

    density: float = DEFAULT_DENSITY
    stochastic: bool = False

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1:
            raise ValueError(f"density must be above 0 and at most 1, got {self.density}")

    @property
    def k(self) -> int:
        return kept_per_chunk("topk", self.density)

    @property
    def unit(self) -> int:
        return CHUNK

    def sections(self, numel: int) -> tuple[int, ...]:
        chunks = -(-numel // CHUNK)
        return 2 * chunks, self.k * chunks, 3 * self.k // 2 * chunks

    def kernel(self, size: int, device: torch.device) -> Kernel:
        return TopKKernel(size, self.k, self.stochastic, device)


class TopKKernel(Kernel):
    """Select by unique keys, with the magnitude in the high bits and the index in the low bits."""

    def __init__(self, size: int, k: int, stochastic: bool, device: torch.device) -> None:
        rows = size // CHUNK
        self.size = size
        self._k = k
        self._shape = (rows, CHUNK)
        self._quantizer = Quantizer(rows * k, k, 127, stochastic, device)
        self._backwards = torch.arange(CHUNK - 1, -1, -1, dtype=torch.int32, device=device)
        self._keys = torch.empty(self._shape, dtype=torch.int32, device=device)
        self._top = torch.empty(rows, k, dtype=torch.int32, device=device)
        self._places = torch.empty(rows, k, dtype=torch.int64, device=device)
        self._values = torch.empty(rows, k, device=device)
        self._low, self._high = torch.empty(2, rows * k // 2, dtype=torch.int32, device=device)
        self._magnitude = int32(MAGNITUDE_BITS, device)
        self._four, self._eight, self._fifteen = (int32(n, device) for n in (4, 8, 15))

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        scales, codes, places = wire
        rows = values.view(self._shape)
        torch.bitwise_and(rows.view(torch.int32), self._magnitude, out=self._keys)
        self._keys.bitwise_or_(self._backwards)
        torch.topk(self._keys, self._k, dim=1, sorted=True, out=(self._top, self._places))
        torch.gather(rows, 1, self._places, out=self._values)
        position = first // CHUNK * self._k
        integers = self._quantizer.quantize(self._values.view(-1), scales, seed, position)
        codes.view(torch.int8).copy_(integers)
        self._pack_places(places.view(-1, 3))

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        scales, codes, places = wire
        self._unpack_places(places.view(-1, 3))
        self._values.view(-1).copy_(codes.view(torch.int8))
        self._values.mul_(self._quantizer.factors(scales, share))
        out.zero_().view(self._shape).scatter_(1, self._places, self._values)

    def _pack_places(self, bytes_: torch.Tensor) -> None:
        """Pack the indices into ``bytes_`` (uint8 ``[rows * k / 2, 3]``)."""
        pairs = self._places.view(-1, 2)
        low, high = self._low, self._high
        # A copy to uint8 keeps the low eight bits.
        low.copy_(pairs[:, 0])
        bytes_[:, 0].copy_(low)
        low.bitwise_right_shift_(self._eight)
        high.copy_(pairs[:, 1]).bitwise_and_(self._fifteen).bitwise_left_shift_(self._four)
        bytes_[:, 1].copy_(low.bitwise_or_(high))
        high.copy_(pairs[:, 1])
        bytes_[:, 2].copy_(high.bitwise_right_shift_(self._four))

    def _unpack_places(self, bytes_: torch.Tensor) -> None:
        pairs = self._places.view(-1, 2)
        low, high = self._low, self._high
        high.copy_(bytes_[:, 1]).bitwise_and_(self._fifteen).bitwise_left_shift_(self._eight)
        low.copy_(bytes_[:, 0]).bitwise_or_(high)
        pairs[:, 0].copy_(low)
        high.copy_(bytes_[:, 1]).bitwise_right_shift_(self._four)
        low.copy_(bytes_[:, 2]).bitwise_left_shift_(self._four).bitwise_or_(high)
        pairs[:, 1].copy_(low)


@dataclass(frozen=True, slots=True)
class TopK2Bit(Codec):
    """topk_2bit: send a fraction ``density`` of the values in two bits each, with k rounded to a multiple of 8. CPU only.

    Layout of each chunk: a low and a high level (bfloat16), then a bit string that fills each byte from its lowest bit: k
    signs (1 is negative), k choices (1 is the high level), and the indices (see ``EliasFano``). Values are in the order
    of their indices. Zeros are never sent: a chunk with fewer than k other values leaves places unused, whose sign and
    choice are 0.

    The levels are the means of the smaller and the larger magnitudes after two iterations of Lloyd's algorithm, starting
    from a split at the mean. Magnitudes are first rounded to multiples of 1/4095 of the largest, which makes the sums
    exact in any order.

    A chunk with NaN or infinity decodes as NaN, and so does one with malformed indices or levels. The slot then fails,
    and the anchor is unchanged.
    """

    density: float = DEFAULT_DENSITY

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1:
            raise ValueError(f"density must be above 0 and at most 1, got {self.density}")

    @property
    def k(self) -> int:
        return kept_per_chunk("topk_2bit", self.density)

    @property
    def cached_values(self) -> int:
        """More than other codecs, because the kernel makes many short calls, each of which takes the GIL."""
        return 4 * CACHED_VALUES

    @property
    def unit(self) -> int:
        return CHUNK

    def sections(self, numel: int) -> tuple[int, ...]:
        bits = 2 * self.k + EliasFano(self.k, CHUNK).bits
        return (-(-numel // CHUNK) * (LEVEL_BYTES + bits // 8),)

    def kernel(self, size: int, device: torch.device) -> Kernel:
        if device.type != "cpu":
            raise ValueError(f'the codec "topk_2bit" runs on a CPU, not on {device}')
        return TopK2BitKernel(size, self.k)


class TopK2BitKernel(Kernel):
    """Uses NumPy for its bit packing. Unlike the other kernels, it allocates temporaries, which grow with k."""

    def __init__(self, size: int, k: int) -> None:
        self.size, self._k, self._rows = size, k, size // CHUNK
        self._indices = EliasFano(k, CHUNK)
        self._backwards = np.arange(CHUNK - 1, -1, -1, dtype=np.int32)
        self._starts = np.arange(0, size, CHUNK)[:, None]
        self._keys = np.empty((self._rows, CHUNK), np.int32)
        self._bits = np.empty((self._rows, 2 * k + self._indices.bits), np.uint8)

    def encode(self, values: torch.Tensor, wire: Wire, seed: int, first: int) -> None:
        k, bits, flat = self._k, self._bits, values.detach().numpy()
        indices = self._select(flat)
        is_used = indices < CHUNK
        selected = np.where(is_used, flat.take(indices + self._starts, mode="clip"), np.float32(0))
        levels, is_high = _two_levels(np.abs(selected), is_used.sum(axis=1, keepdims=True, dtype=np.int16))
        bits[:, :k], bits[:, k : 2 * k] = selected < 0, is_high
        self._indices.encode(indices, bits[:, 2 * k :])
        chunks = wire[0].numpy().reshape(self._rows, -1)
        chunks[:, :LEVEL_BYTES] = _to_bfloat16(levels).view(np.uint8)
        chunks[:, LEVEL_BYTES:] = np.packbits(bits, axis=1, bitorder="little")

    def decode(self, wire: Wire, out: torch.Tensor, share: torch.Tensor | None = None) -> None:
        positions, values = self._entries(wire, share)
        out.zero_().numpy()[positions] = values

    def add(self, wire: Wire, total: torch.Tensor, share: torch.Tensor | None, scratch: torch.Tensor) -> None:
        positions, values = self._entries(wire, share)
        with np.errstate(all="ignore"):
            total.numpy()[positions] += values

    def _select(self, flat: Floats) -> NDArray[np.int32]:
        """Return the sorted indices of each chunk's k largest magnitudes, with ``CHUNK`` in place of zeros."""
        keys = self._keys
        np.bitwise_and(flat.view(np.int32).reshape(keys.shape), MAGNITUDE_BITS, out=keys)
        keys |= self._backwards
        top = _largest(self._candidates(keys), self._k)
        return np.sort(np.where(top < CHUNK, np.int32(CHUNK), ~top & (CHUNK - 1)), axis=1)

    def _candidates(self, keys: Keys) -> Keys:
        """Narrow the search. The k largest keys lie in the k groups with the largest maxima, which are cheap to find."""
        size = 1 << (CHUNK // self._k).bit_length() // 2  # about the square root, which minimizes the work
        if size < 4:
            return keys
        groups = CHUNK // size
        best = ~_largest(keys.reshape(-1, size, groups).max(axis=1), self._k) & (groups - 1)
        members = (best + self._starts)[:, None] + np.arange(0, CHUNK, groups)[:, None]
        return keys.take(members.reshape(self._rows, -1))

    def _entries(self, wire: Wire, share: torch.Tensor | None) -> tuple[NDArray[np.int64], Floats]:
        """Return the positions and the values that were sent."""
        k, chunks = self._k, wire[0].numpy().reshape(self._rows, -1)
        bits = np.unpackbits(chunks[:, LEVEL_BYTES:], axis=1, bitorder="little")
        indices, valid = self._indices.decode(bits[:, 2 * k :])
        levels = (chunks[:, :LEVEL_BYTES].copy().view("<u2").astype(np.uint32) << 16).view(np.float32)
        with np.errstate(all="ignore"):
            low, high = levels.T
            levels[~(valid & (low >= 0) & (low <= high) & (high < np.inf))] = np.nan
            if share is not None:
                levels *= share.numpy()
            # Adding zero turns -0 into 0, so that a sum has the same bits whether or not it visits the unsent values.
            table = np.concatenate([levels, -levels], axis=1) + np.float32(0)
        codes = 2 * bits[:, :k] + bits[:, k : 2 * k]
        positions, values = indices + self._starts, table.take(codes + 4 * np.arange(self._rows)[:, None])
        is_used = indices < CHUNK
        return (positions, values) if is_used.all() else (positions[is_used], values[is_used])


def _largest(keys: Keys, k: int) -> Keys:
    """Return each row's k largest keys, in any order. Reorders ``keys``."""
    keys.partition(keys.shape[1] - k, axis=1)
    return keys[:, -k:]


def _two_levels(magnitudes: Floats, used: NDArray[np.int16]) -> tuple[Floats, NDArray[np.bool_]]:
    """Return each row's low and high level (``[rows, 2]``), and which of its magnitudes take the high one.

    ``used`` (``[rows, 1]``) counts the magnitudes that are not zero.
    """
    largest = magnitudes.max(axis=1, keepdims=True)
    with np.errstate(all="ignore"):
        steps = np.rint(magnitudes / np.where(largest > 0, largest, np.float32(1)) * np.float32(STEPS))
        total = steps.sum(axis=1, keepdims=True).astype(np.float64)
        threshold = total / np.maximum(used, 1)
        for _ in range(LLOYD_ITERATIONS):
            is_high = steps >= np.ceil(threshold).clip(1).astype(np.float32)
            count = is_high.sum(axis=1, keepdims=True, dtype=np.int16)
            upper = (steps * is_high).sum(axis=1, keepdims=True).astype(np.float64)
            low, high = (total - upper) / np.maximum(used - count, 1), upper / np.maximum(count, 1)
            threshold = (low + high) / 2
        levels = (np.concatenate([low, high], axis=1) / STEPS * largest).astype(np.float32)
    return np.where(np.isfinite(largest), np.minimum(levels, LARGEST_LEVEL), np.float32(np.nan)), is_high


def _to_bfloat16(values: Floats) -> NDArray[np.uint16]:
    """Round to the nearest bfloat16, ties to even, and return its bits."""
    bits = values.view(np.uint32)
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype("<u2")


class EliasFano:
    """Elias-Fano coding of rows of up to ``k`` increasing indices below ``bound``. Unused places at the end hold the bound.

    Each index is split into ``low_bits`` low bits, which are stored as they are, and a high part. The high parts go into
    a bitmap, in which index number i sets bit ``high + i``. The size is fixed, at about 2 + log2(bound / k) bits per
    index. A coded row has ``bits`` bits, one per uint8: the low bits plane by plane, then the bitmap.
    """

    def __init__(self, k: int, bound: int) -> None:
        self._k, self._bound = k, bound
        self._low_bits = (bound // k).bit_length() - 1
        self._bitmap = k * self._low_bits
        self.bits = self._bitmap + k + (bound >> self._low_bits)

    def encode(self, indices: NDArray[np.int32], out: NDArray[np.uint8]) -> None:
        """Write ``[rows, k]`` indices to ``out`` (``[rows, bits]``)."""
        k = self._k
        for bit in range(self._low_bits):
            out[:, bit * k : (bit + 1) * k] = indices >> bit & 1
        bitmap = out[:, self._bitmap :]
        bitmap[:] = 0
        np.put_along_axis(bitmap, (indices >> self._low_bits) + np.arange(k), 1, axis=1)

    def decode(self, bits: NDArray[np.uint8]) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
        """Return the indices, and whether each row is one that ``encode`` can write. Other rows give 0 to k - 1."""
        k, rank = self._k, np.arange(self._k)
        bitmap = bits[:, self._bitmap :].astype(np.bool_)
        rows, width = bitmap.shape
        valid = bitmap.sum(axis=1, dtype=np.int16) == k
        bitmap[~valid] = np.arange(width) < k
        indices = np.flatnonzero(bitmap).reshape(rows, k) - np.arange(rows)[:, None] * width - rank
        low = np.zeros((rows, k), np.uint16)
        for bit in reversed(range(self._low_bits)):
            low += low
            low += bits[:, bit * k : (bit + 1) * k]
        indices = indices << self._low_bits | low
        valid &= (indices[:, 1:] >= np.minimum(indices[:, :-1] + 1, self._bound)).all(axis=1)
        valid &= indices.max(axis=1) <= self._bound
        indices[~valid] = rank
        return indices, valid
