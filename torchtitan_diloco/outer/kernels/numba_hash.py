"""CPU kernels for the two steps of ``outer.partial_checksum``.

Only ``jit`` imports this module. Numba's disk cache tracks only this file, so kernels must not use anything imported from
the rest of the package.
"""

from typing import Any

from llvmlite import ir
from numba import types
from numba.extending import intrinsic
from numpy import uint8, uint64
from numpy.typing import NDArray

LANES, STRIPES = 8, 16
STRIPE = 8 * LANES  # bytes
MULTIPLIER = uint64(0x9E3779B1)

WORDS = ir.VectorType(ir.IntType(64), LANES)
NEIGHBOURS = ir.Constant(ir.VectorType(ir.IntType(32), LANES), [lane ^ 1 for lane in range(LANES)])


@intrinsic
def sum_block(typing_context: Any, data: Any, keys: Any, out: Any) -> Any:
    """Sum the stripes of one block. The arguments are addresses. Numba's own vectorizer does not keep the lanes together."""

    def generate(context: Any, builder: Any, signature: Any, addresses: Any) -> None:
        def at(address: Any, offset: int) -> Any:
            return builder.inttoptr(builder.add(address, address.type(offset)), WORDS.as_pointer())

        data, keys, out = addresses
        products = plain = WORDS([0] * LANES)
        for stripe in range(STRIPES):
            words = builder.load(at(data, STRIPE * stripe), align=1)
            keyed = builder.xor(words, builder.load(at(keys, 8 * stripe), align=1))
            low = builder.and_(keyed, WORDS([0xFFFFFFFF] * LANES))
            high = builder.lshr(keyed, WORDS([32] * LANES))
            products = builder.add(products, builder.mul(low, high))
            plain = builder.add(plain, words)
        total = builder.add(products, builder.shuffle_vector(plain, plain, NEIGHBOURS))
        builder.store(total, at(out, 0), align=1)

    return types.void(types.uint64, types.uint64, types.uint64), generate


def hash_blocks(data: NDArray[uint8], keys: NDArray[uint64], sums: NDArray[uint64]) -> None:
    """Write ``LANES`` sums for each block of ``data``."""
    for block in range(len(sums) // LANES):
        source = uint64(data.ctypes.data) + uint64(block * STRIPES * STRIPE)
        target = uint64(sums.ctypes.data) + uint64(block * STRIPE)
        sum_block(source, uint64(keys.ctypes.data), target)  # type: ignore[call-arg]  # numba adds the context


def chain_blocks(lanes: NDArray[uint64], keys: NDArray[uint64], sums: NDArray[uint64]) -> None:
    """Add each block's sums to ``lanes``, and scramble those."""
    for start in range(0, len(sums), LANES):
        for lane in range(LANES):
            value = lanes[lane] + sums[uint64(start + lane)]
            lanes[lane] = (value ^ (value >> uint64(47)) ^ keys[lane]) * MULTIPLIER
