"""topk_2bit: the k largest of every 4096 values, in two bits each, with Elias-Fano indices (SparseLoCo, arXiv 2508.15706).

Layout of each chunk: a low and a high level (bfloat16), then a bit string that fills each byte from its lowest bit: k signs
(1 is negative), k choices (1 is the high level), and the indices (see ``elias_fano``). Values are in the order of their
indices. Zeros are never sent: a chunk with fewer than k other values leaves places unused, whose sign and choice are 0. A
partial last chunk is zero-padded to full size.

Values are selected as in ``topk``. The levels are the means of the smaller and the larger magnitudes after two iterations of
Lloyd's algorithm, starting from a split at the mean. Magnitudes are first rounded to multiples of 1/4095 of the largest,
which makes the sums exact in any order.

A chunk with NaN or infinity decodes as NaN, and so does one with malformed indices or levels. The slot then fails, and the
anchor is unchanged.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from torchtitan_diloco.outer.codec.codec import CACHED_VALUES, Codec, Kernel, Wire
from torchtitan_diloco.outer.codec.elias_fano import EliasFano
from torchtitan_diloco.outer.codec.topk import MAGNITUDE_BITS
from torchtitan_diloco.outer.sparsity import CHUNK, DEFAULT_DENSITY, kept_per_chunk

LEVEL_BYTES = 4
STEPS = 4095
LLOYD_ITERATIONS = 2
LARGEST_LEVEL = np.float32(torch.finfo(torch.bfloat16).max)

Floats = NDArray[np.float32]
Keys = NDArray[np.int32]


@dataclass(frozen=True, slots=True)
class TopK2Bit(Codec):
    """Send a fraction ``density`` of the values, rounded to a multiple of 8 per chunk. CPU only."""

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
