"""Checksums that are computed in parts equal the xxhash library's, which the stored digests come from."""

import random
from concurrent.futures import Future
from itertools import pairwise

import numpy as np
import pytest
import xxhash

from torchtitan_diloco.outer.kernels import jit, numba_hash
from torchtitan_diloco.outer.partial_checksum import (
    BLOCK,
    COMPILED_FROM,
    HashState,
    PartialChecksum,
    compile_checksums,
)

EDGES = (0, 240, BLOCK, BLOCK + 64, 2 * BLOCK, 2 * BLOCK + 64, 9 * BLOCK)
SIZES = [size for edge in EDGES for size in (edge - 1, edge, edge + 1) if size >= 0]


@pytest.fixture(params=["numpy", pytest.param("numba", marks=pytest.mark.ci)])
def kernels(request, monkeypatch):
    monkeypatch.setattr(jit, "_wanted", {})
    for name in ("hash_blocks", "chain_blocks") if request.param == "numba" else ():
        jit._wanted[name] = Future()
        jit._wanted[name].set_result(jit.compile_loop(numba_hash, name))


def cut(rng, size, pieces):
    near_blocks = [at for at in SIZES if at <= size]
    cuts = [rng.choice([rng.randint(0, size), rng.choice(near_blocks)]) for _ in range(pieces - 1)]
    return list(pairwise([0, *sorted(cuts), size]))


def in_parts(values, rng, parts, tiles):
    state = HashState()
    for start, stop in cut(rng, len(values), parts):
        part = values[start:stop]
        checksum = PartialChecksum(start * values.itemsize, part.nbytes)
        ranges = cut(rng, len(part), tiles)
        for low, high in rng.sample(ranges, len(ranges)):
            checksum.add(low, part[low:high])
        state = state.plus(checksum.summary())
    return state.checksum()


@pytest.mark.usefixtures("kernels")
@pytest.mark.parametrize("dtype", [np.uint8, np.float32])
def test_any_division_into_parts_and_tiles_gives_the_librarys_checksum(dtype):
    rng = random.Random(0)
    for size in (*SIZES, *(rng.randrange(20 * BLOCK) for _ in range(20))):
        data = rng.randbytes(size * np.dtype(dtype).itemsize)
        values = np.frombuffer(bytearray(data), dtype)
        for parts, tiles in ((1, 1), (2, 3), (7, 2)):
            assert in_parts(values, rng, parts, tiles) == xxhash.xxh3_128_digest(data), (size, parts, tiles)


def test_a_large_fragment_without_numba_gets_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(jit, "_wanted", {})
    monkeypatch.setattr(jit, "_make", lambda name: None)
    compile_checksums([COMPILED_FROM - 1])
    assert not caplog.text
    compile_checksums([COMPILED_FROM])
    assert "island.gateways = 1" in caplog.text
