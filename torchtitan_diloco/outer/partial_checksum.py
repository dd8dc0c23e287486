"""Compute ``digest.Checksum`` of bytes that several processes hold, with all but a sixteenth of the work in parallel.

XXH3 reduces each block of 1,024 bytes to eight 64-bit sums, which depend on no other block. Only the chain over those sums
is sequential. The xxhash library does not offer the two steps separately, so this module follows "Large inputs" in its
specification (doc/xxhash_spec.md), and the tests compare the results.
"""

import logging
import struct
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch
import xxhash

from torchtitan_diloco.outer.kernels import buffer_pool, jit

logger = logging.getLogger(__name__)

LANES = 8
STRIPE = 8 * LANES  # bytes
BLOCK = 16 * STRIPE
COMPILED_FROM = (
    1 << 18
)  # values of a fragment; the checksums of a smaller one take milliseconds without numba

SECRET = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
    "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
    "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
PRIME32_1, PRIME32_2, PRIME32_3 = 0x9E3779B1, 0x85EBCA77, 0xC2B2AE3D
PRIME64_1, PRIME64_2, PRIME64_3 = 0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9
PRIME64_4, PRIME64_5, PRIME_MX1 = 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5, 0x165667919E3779F9
FIRST_LANES = (PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1)
WORD = (1 << 64) - 1

KEYS = np.frombuffer(SECRET, np.uint64).copy()
STRIPE_KEYS = np.lib.stride_tricks.sliding_window_view(KEYS, LANES)[: BLOCK // STRIPE]
LAST_STRIPE_KEYS = np.frombuffer(SECRET, np.uint64, LANES, offset=len(SECRET) - STRIPE - 7)
SCRAMBLE_KEYS = KEYS[-LANES:]
LOW_HALF_KEYS = struct.unpack_from("<8Q", SECRET, 11)
HIGH_HALF_KEYS = struct.unpack_from("<8Q", SECRET, len(SECRET) - STRIPE - 11)


def compile_checksums(sizes: Iterable[int]) -> None:
    """Compile the kernels if any of these fragment sizes needs them, and warn if that fails."""
    if max(sizes, default=0) < COMPILED_FROM:
        return
    if not all(jit.want(name).result() for name in ("hash_blocks", "chain_blocks")):
        logger.warning(
            "numba cannot be used, so several gateways need some seconds per gigabyte for each digest; "
            "install a numba that works with this NumPy, or set island.gateways = 1"
        )


class Summary(NamedTuple):
    """A range of the input: the bytes before its first block, the ``[blocks, LANES]`` sums, and the remaining bytes."""

    head: bytes
    sums: np.ndarray
    tail: bytes


class PartialChecksum:
    """Summarizes ``nbytes`` that begin at ``offset`` of the whole input. Threads may add tiles at once, in any order."""

    def __init__(self, offset: int, nbytes: int) -> None:
        self._head = min(nbytes, -offset % BLOCK)
        # The input may end here, and its last stripe is hashed in another way.
        blocks = max(0, (nbytes - self._head - STRIPE) // BLOCK)
        self._sums = (
            buffer_pool.empty(blocks * STRIPE, torch.uint8).numpy().view(np.uint64).reshape(-1, LANES)
        )
        self._is_summed = np.zeros(blocks, bool)
        self._loose: list[tuple[int, bytes]] = []  # the tiles' ends, which fill no block, with their places

    def add(self, first: int, values: np.ndarray) -> None:
        """Add a 1-D tile, whose elements begin at index ``first`` of this range."""
        start = first * values.itemsize
        data = values.view(np.uint8)
        low = -((self._head - start) // BLOCK)  # rounded up
        high = min(len(self._sums), (start + len(data) - self._head) // BLOCK)
        if low >= high:
            self._loose.append((start, data.tobytes()))
            return
        begin = self._head + low * BLOCK - start
        end = self._head + high * BLOCK - start
        _sum_blocks(data[begin:end], self._sums[low:high])
        self._is_summed[low:high] = True
        self._loose += [(start, data[:begin].tobytes()), (start + end, data[end:].tobytes())]

    def cancel(self) -> None:
        """Do nothing, because no tile waits for another."""

    def summary(self) -> Summary:
        """Sum the blocks that span two tiles, once all have been added."""
        loose = b"".join(data for _, data in sorted(self._loose))
        spanning = np.flatnonzero(~self._is_summed)
        end = self._head + len(spanning) * BLOCK
        self._sums[spanning] = _sums_of(loose[self._head : end])
        return Summary(loose[: self._head], self._sums, loose[end:])


class HashState(NamedTuple):
    """The checksum of the first ``nbytes`` of the input. Of these, ``pending`` have yet to enter the ``lanes``."""

    lanes: tuple[int, ...] = FIRST_LANES
    pending: bytes = b""
    nbytes: int = 0

    def plus(self, summary: Summary) -> "HashState":
        """Return the state after the next range."""
        head, sums, tail = summary
        nbytes = self.nbytes + len(head) + len(sums) * BLOCK + len(tail)
        if not len(sums):
            return HashState(self.lanes, self.pending + head + tail, nbytes)
        lanes = _chained(self.lanes, _sums_of(self.pending + head))
        return HashState(_chained(lanes, sums), tail, nbytes)

    def checksum(self) -> bytes:
        """Return the XXH3-128 of the input, if it ends here."""
        if len(self.pending) == self.nbytes:  # a short input has algorithms of its own
            return xxhash.xxh3_128_digest(self.pending)
        before_last = (len(self.pending) - 1) // BLOCK * BLOCK
        lanes = np.array(_chained(self.lanes, _sums_of(self.pending[:before_last])), np.uint64)
        count = (len(self.pending) - 1 - before_last) // STRIPE
        stripes = np.frombuffer(self.pending, np.uint64, count * LANES, before_last).reshape(count, LANES)
        lanes += _sum_stripes(stripes, STRIPE_KEYS[:count])
        lanes += _sum_stripes(np.frombuffer(self.pending[-STRIPE:], np.uint64)[None], LAST_STRIPE_KEYS)
        low = _merged(lanes.tolist(), LOW_HALF_KEYS, self.nbytes * PRIME64_1)
        high = _merged(lanes.tolist(), HIGH_HALF_KEYS, ~(self.nbytes * PRIME64_2))
        return struct.pack(">2Q", high, low)


def _sums_of(blocks: bytes) -> np.ndarray:
    sums = np.empty((len(blocks) // BLOCK, LANES), np.uint64)
    _sum_blocks(np.frombuffer(bytearray(blocks), np.uint8), sums)  # numba takes only writable arrays
    return sums


def _sum_blocks(data: np.ndarray, sums: np.ndarray) -> None:
    assert len(data) == len(sums) * BLOCK
    if kernel := jit.ready("hash_blocks"):
        kernel(data, KEYS, sums.reshape(-1))
    else:
        sums[:] = _sum_stripes(data.view(np.uint64).reshape(-1, *STRIPE_KEYS.shape), STRIPE_KEYS)


def _sum_stripes(words: np.ndarray, keys: np.ndarray) -> np.ndarray:
    """Reduce ``[..., stripes, LANES]`` words to ``[..., LANES]`` sums."""
    keyed = words ^ keys
    products = (keyed & 0xFFFFFFFF) * (keyed >> 32)
    neighbours = np.arange(LANES) ^ 1
    sums: np.ndarray = products.sum(axis=-2) + words.sum(axis=-2)[..., neighbours]
    return sums


def _chained(lanes: tuple[int, ...], sums: np.ndarray) -> tuple[int, ...]:
    values = np.array(lanes, np.uint64)
    if kernel := jit.ready("chain_blocks"):
        kernel(values, SCRAMBLE_KEYS, sums.reshape(-1))
    else:
        for block in sums:
            values += block
            values = (values ^ (values >> 47) ^ SCRAMBLE_KEYS) * PRIME32_1
    return tuple(values.tolist())


def _merged(lanes: list[int], keys: tuple[int, ...], start: int) -> int:
    """Reduce the lanes to one half of the checksum."""
    keyed = [lane ^ key for lane, key in zip(lanes, keys, strict=True)]
    products = [first * second for first, second in zip(keyed[::2], keyed[1::2], strict=True)]
    value = (start + sum((product ^ (product >> 64)) & WORD for product in products)) & WORD
    value = ((value ^ (value >> 37)) * PRIME_MX1) & WORD
    return value ^ (value >> 32)
