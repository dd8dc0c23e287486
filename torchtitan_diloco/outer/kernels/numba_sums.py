"""Decode and add several encoded deltas in vector registers, so that only their sum, or not even that, reaches memory.

Only ``jit`` imports this module. Numba's vectorizer does not unpack half bytes well, so the vector operations are written in
LLVM's portable form, which it compiles for any CPU. Every product and sum is rounded to float32, as in ``numba_ops``. Numba's
disk cache tracks only this file, so kernels must not use anything imported from the rest of the package.
"""

from collections.abc import Callable
from typing import Any

from llvmlite import ir
from numba import njit, types
from numba.extending import intrinsic, models, register_model
from numpy import float32, float64, uint32, uint64
from numpy.typing import NDArray

WIDTH, GROUP = 32, 4096  # as in ``codec.blocks``

I8, I16, I32, F32 = ir.IntType(8), ir.IntType(16), ir.IntType(32), ir.FloatType()
INTEGERS, FLOATS = ir.VectorType(I32, WIDTH), ir.VectorType(F32, WIDTH)


class VectorType(types.Type):
    """``WIDTH`` float32 values."""


@register_model(VectorType)
class VectorModel(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: VectorType) -> None:
        super().__init__(manager, kind, FLOATS)  # type: ignore[no-untyped-call]


VECTOR, ADDRESS = VectorType("float32_vector"), types.uint64


def unary(result: Any, argument: Any) -> Callable[[Callable[..., Any]], Any]:
    """Decorator: turn ``emit(builder, value)`` into a function for compiled code."""
    return lambda emit: intrinsic(lambda typing, a: (result(argument), _generator(emit)))


def binary(result: Any, *arguments: Any) -> Callable[[Callable[..., Any]], Any]:
    """Like ``unary``, for two values."""
    return lambda emit: intrinsic(lambda typing, a, b: (result(*arguments), _generator(emit)))


def _generator(emit: Callable[..., Any]) -> Callable[..., Any]:
    return lambda context, builder, signature, values: emit(builder, *values)


def _load(builder: ir.IRBuilder, address: ir.Value, kind: ir.Type) -> ir.Value:
    return builder.load(builder.inttoptr(address, kind.as_pointer()), align=1)


def _nibbles(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    """Load ``WIDTH`` half bytes, each into the top four bits of an integer. The bits below are arbitrary."""
    words = _load(builder, address, ir.VectorType(I32, WIDTH // 8))
    repeated = builder.shuffle_vector(words, words, INTEGERS([i // 8 for i in range(WIDTH)]))
    return builder.shl(repeated, INTEGERS([28 - 4 * (i % 8) for i in range(WIDTH)]))


@unary(VECTOR, ADDRESS)
def levels_fp32(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    return _load(builder, address, FLOATS)


@unary(VECTOR, ADDRESS)
def levels_int8(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    return builder.sitofp(_load(builder, address, ir.VectorType(I8, WIDTH)), FLOATS)


@unary(VECTOR, ADDRESS)
def levels_int4(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    return builder.sitofp(builder.ashr(_nibbles(builder, address), INTEGERS([28] * WIDTH)), FLOATS)


@unary(VECTOR, ADDRESS)
def levels_fp4(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    """Move the sign and the code c into a float32's sign and exponent, which gives 2^(c - 127) or zero."""
    moved = builder.ashr(_nibbles(builder, address), INTEGERS([5] * WIDTH))
    bits = builder.and_(moved, INTEGERS([0x83800000] * WIDTH))
    return builder.fmul(builder.bitcast(bits, FLOATS), FLOATS([2.0**120] * WIDTH))


@unary(types.uint16, ADDRESS)
def load_uint16(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    return _load(builder, address, I16)


@unary(types.uint8, ADDRESS)
def load_uint8(builder: ir.IRBuilder, address: ir.Value) -> ir.Value:
    return _load(builder, address, I8)


@unary(VECTOR, types.float32)
def broadcast(builder: ir.IRBuilder, value: ir.Value) -> ir.Value:
    first = builder.insert_element(FLOATS(None), value, I32(0))
    return builder.shuffle_vector(first, first, INTEGERS(None))


@binary(types.void, ADDRESS, VECTOR)
def store(builder: ir.IRBuilder, address: ir.Value, vector: ir.Value) -> None:
    builder.store(vector, builder.inttoptr(address, FLOATS.as_pointer()), align=1)


add = binary(VECTOR, VECTOR, VECTOR)(ir.IRBuilder.fadd)
multiply = binary(VECTOR, VECTOR, VECTOR)(ir.IRBuilder.fmul)


@njit
def scale_one(scales: uint64, row: int) -> float32:
    return float32(1)


@njit
def scale_integer(scales: uint64, row: int) -> float32:
    return uint32(uint32(load_uint16(scales + uint64(2 * row))) << uint32(16)).view(float32)


@njit
def scale_fp4(exponents: uint64, row: int) -> float32:
    E = uint32(load_uint8(exponents + uint64(row)))
    return uint32(0 if E < 7 else 0x7FC00000 if E == 255 else E << uint32(23)).view(float32)


@njit(inline="always")
def weighted_sum(
    scale: Any, levels: Any, bits: int, wires: Any, shares: Any, block: int, count: int, out: int, square: bool
) -> None:  # fmt: skip
    """Sum ``count`` values, in blocks that are a multiple of ``WIDTH``, and write float32 to the address ``out``.

    ``wires`` has the addresses of each delta's scales and codes. With ``square``, write the partial sums of the result's
    squares instead: ``WIDTH`` for each ``GROUP`` values.
    """
    row, row_end = 0, block
    for start in range(0, count, GROUP):
        squares = broadcast(float32(0))
        for i in range(start, min(start + GROUP, count), WIDTH):
            if i == row_end:
                row, row_end = row + 1, row_end + block
            at = uint64(i * bits >> 3)
            factor = broadcast(scale(wires[0], row) * float32(shares[0]))
            total = multiply(levels(wires[1] + at), factor)
            for k in range(1, len(shares)):
                factor = broadcast(scale(wires[uint64(2 * k)], row) * float32(shares[uint64(k)]))
                total = add(total, multiply(levels(wires[uint64(2 * k + 1)] + at), factor))
            if square:
                squares = add(squares, multiply(total, total))
            else:
                store(uint64(out + 4 * i), total)
        if square:
            store(uint64(out + 4 * WIDTH * (start // GROUP)), squares)


Addresses = NDArray[uint64]
Shares = NDArray[float64]


def sum_fp32(wires: Addresses, shares: Shares, block: int, count: int, out: int, square: bool) -> None:
    weighted_sum(scale_one, levels_fp32, 32, wires, shares, block, count, out, square)


def sum_int8(wires: Addresses, shares: Shares, block: int, count: int, out: int, square: bool) -> None:
    weighted_sum(scale_integer, levels_int8, 8, wires, shares, block, count, out, square)


def sum_int4(wires: Addresses, shares: Shares, block: int, count: int, out: int, square: bool) -> None:
    weighted_sum(scale_integer, levels_int4, 4, wires, shares, block, count, out, square)


def sum_fp4(wires: Addresses, shares: Shares, block: int, count: int, out: int, square: bool) -> None:
    weighted_sum(scale_fp4, levels_fp4, 4, wires, shares, block, count, out, square)
