"""Single-pass CPU kernels for the outer step, int8, int4 and fp4_e3m0. Codecs work in blocks that fit the L1 cache.

Only ``jit`` imports this module. Results match ``optim.sgd``, ``codec.integer`` and ``codec.fp4`` bit for bit, with every
product and sum rounded to float32. Integer results are cast because numba otherwise uses 64 bits, at half the speed. Numba's
disk cache tracks only this file, so kernels must not use anything imported from the rest of the package.
"""

import numpy as np
from numba import njit
from numpy import float32, uint8, uint32
from numpy.typing import NDArray

Numbers = NDArray[float32]
Octets = NDArray[uint8]

MAGNITUDE, SIGN = uint32(0x7FFFFFFF), uint32(0x80000000)
INFINITY = uint32(0x7F800000)
MANTISSA_BITS = uint32(23)

TINY = uint32((127 - 100) << 23)  # 2^-100
INVERSE_QMAX = float32(1 / 127)
LARGEST_SCALE = uint32(0x7C010000)  # the largest bfloat16 that times 127 does not overflow
QMAX = float32(127)
INVERSE_QMAX_4, LARGEST_SCALE_4, QMAX_4 = float32(1 / 7), uint32(0x7E120000), float32(7)  # the same for int4
UNIT = float32(2.0**-24)

ZERO, ONE, TOP_LEVEL = float32(0), float32(1), float32(64)
NAN = float32(np.nan)
ONE_BITS = uint32(127 << 23)
HALF_MANTISSA, FULL_MANTISSA = uint32(1 << 22), uint32((1 << 23) - 1)
NEAREST = uint32(2**32 + 2**22 - (127 << 23))  # a half, less the exponent of 1
LARGEST_POWER = uint32(0x7F000000)  # 2^127
SMALLEST_E, NOT_FINITE = uint32(7), uint32(255)

STEP, FIRST_MULTIPLIER, SECOND_MULTIPLIER = uint32(0x9E3779B9), uint32(0x7FEB352D), uint32(0x846CA68B)


@njit
def bits_of(value: float32) -> uint32:
    return float32(value).view(uint32)


@njit
def number_of(bits: uint32) -> float32:
    return uint32(bits).view(float32)


@njit
def largest(values: Numbers) -> uint32:
    """The bits of the largest magnitude, NaN above infinity."""
    most = uint32(0)
    for i in range(len(values)):
        most = max(most, uint32(bits_of(values[i]) & MAGNITUDE))
    return most


@njit
def noise(i: int, start: uint32, key: uint32) -> uint32:
    """Return the same 32 random bits as ``Noise``. ``start`` is the first position * STEP + the seed's low half."""
    z = uint32(uint32(uint32(i) * STEP) + start)
    z = uint32(z ^ uint32(z >> uint32(16)))
    z = uint32(uint32(z * FIRST_MULTIPLIER) ^ key)
    z = uint32(z ^ uint32(z >> uint32(15)))
    return uint32(z * SECOND_MULTIPLIER)


@njit(inline="always")
def choose_scale(values: Numbers, scales: Octets, row: int, inverse_qmax: float32, limit: uint32) -> float32:
    """Store a block's scale and return its inverse, or zero if the block's codes are all zero."""
    most = largest(values)
    if most < TINY or most >= INFINITY:
        scales[2 * row] = scales[2 * row + 1] = 0 if most < TINY else 255  # 255: NaN
        return ZERO
    product = bits_of(number_of(most) * inverse_qmax)
    scale = min(uint32(uint32(product + uint32(0xFFFF)) & uint32(0xFFFF0000)), limit)
    scales[2 * row], scales[2 * row + 1] = uint8(scale >> uint32(16)), uint8(scale >> uint32(24))
    return ONE / number_of(scale)


@njit(inline="always")
def factor_of(scales: Octets, row: int, share: float) -> float32:
    halves = uint32(uint32(scales[2 * row]) | uint32(uint32(scales[2 * row + 1]) << uint32(8)))
    return number_of(uint32(halves << uint32(16))) * float32(share)


@njit
def nearest(scaled: float32) -> np.int32:
    return np.int32(np.rint(scaled))


@njit
def at_random(scaled: float32, random: uint32, qmax: float32) -> np.int32:
    uniform = float32(np.int32(random >> uint32(8))) * UNIT
    return np.int32(min(max(np.floor(scaled + uniform), -qmax), qmax))


def encode_int8(
    values: Numbers, scales: Octets, codes: Octets, block: int, stochastic: bool, start: int, key: int
) -> None:
    """Encode whole float32 blocks into the byte arrays ``scales`` and ``codes``. ``start`` and ``key`` seed the noise."""
    begin, secret = uint32(start), uint32(key)
    for row in range(len(values) // block):
        low, high = row * block, (row + 1) * block
        mine, out = values[low:high], codes[low:high]
        inverse = choose_scale(mine, scales, row, INVERSE_QMAX, LARGEST_SCALE)
        if inverse == ZERO:
            out[:] = 0
        elif stochastic:
            for i in range(block):
                out[i] = at_random(mine[i] * inverse, noise(low + i, begin, secret), QMAX)
        else:
            for i in range(block):
                out[i] = nearest(mine[i] * inverse)


def decode_int8(scales: Octets, codes: Octets, share: float, out: Numbers, block: int, add: bool) -> None:
    """Decode whole blocks, overwriting or adding to float32 ``out``."""
    for row in range(len(out) // block):
        low, high = row * block, (row + 1) * block
        mine, target, factor = codes[low:high], out[low:high], factor_of(scales, row, share)
        if add:
            for i in range(block):
                target[i] += float32(np.int8(mine[i])) * factor
        else:
            for i in range(block):
                target[i] = float32(np.int8(mine[i])) * factor


@njit
def pack(even: np.int32, odd: np.int32) -> uint8:
    return uint8(uint8(even & 15) | uint8(odd << 4))


def encode_int4(
    values: Numbers, scales: Octets, packed: Octets, block: int, stochastic: bool, start: int, key: int
) -> None:
    """Like ``encode_int8``, with two codes per byte."""
    begin, secret = uint32(start), uint32(key)
    for row in range(len(values) // block):
        low, high = row * block, (row + 1) * block
        mine, out = values[low:high], packed[low // 2 : high // 2]
        inverse = choose_scale(mine, scales, row, INVERSE_QMAX_4, LARGEST_SCALE_4)
        if inverse == ZERO:
            out[:] = 0
        elif stochastic:
            for j in range(block // 2):
                even = at_random(mine[2 * j] * inverse, noise(low + 2 * j, begin, secret), QMAX_4)
                odd = at_random(mine[2 * j + 1] * inverse, noise(low + 2 * j + 1, begin, secret), QMAX_4)
                out[j] = pack(even, odd)
        else:
            for j in range(block // 2):
                out[j] = pack(nearest(mine[2 * j] * inverse), nearest(mine[2 * j + 1] * inverse))


def decode_int4(scales: Octets, packed: Octets, share: float, out: Numbers, block: int, add: bool) -> None:
    """Like ``decode_int8``, with two codes per byte."""
    for row in range(len(out) // block):
        low, high = row * block, (row + 1) * block
        mine, target, factor = packed[low // 2 : high // 2], out[low:high], factor_of(scales, row, share)
        for j in range(block // 2):
            even = float32(np.int8(np.int8(mine[j] << 4) >> 4)) * factor
            odd = float32(np.int8(np.int8(mine[j]) >> 4)) * factor
            target[2 * j] = target[2 * j] + even if add else even
            target[2 * j + 1] = target[2 * j + 1] + odd if add else odd


@njit
def code_fp4(value: float32, factor: float32, round_up: uint32, marked: uint32) -> uint32:
    """Return a 4-bit code. ``round_up`` is added below the last kept bit; ``marked`` is set in non-finite blocks."""
    bits = bits_of(value)
    y = number_of(bits & MAGNITUDE) * factor
    y = TOP_LEVEL if y > TOP_LEVEL else y
    doubled = (y if y > ONE else ONE) + y
    code = uint32(uint32(bits_of(doubled) + round_up) >> MANTISSA_BITS)
    return uint32(uint32(code & uint32(7)) | uint32(uint32(uint32(bits & SIGN) >> uint32(28)) | marked))


def encode_fp4(
    values: Numbers, exponents: Octets, packed: Octets, block: int, stochastic: bool, start: int, key: int
) -> None:
    """Encode whole float32 blocks into the bytes ``exponents`` and ``packed``. ``start`` and ``key`` seed the noise."""
    begin, secret = uint32(start), uint32(key)
    for row in range(len(values) // block):
        low, high = row * block, (row + 1) * block
        mine, out = values[low:high], packed[low // 2 : high // 2]
        most = largest(mine)
        half = FULL_MANTISSA if stochastic else HALF_MANTISSA
        E = uint32(uint32(min(most, LARGEST_POWER) + half) >> MANTISSA_BITS)
        factor, marked = number_of(uint32(uint32(260) - E) << MANTISSA_BITS), uint32(0)  # 2^(133 - E)
        if most >= INFINITY:
            E, factor, marked = NOT_FINITE, NAN, uint32(4)
        elif E < SMALLEST_E:
            factor = ZERO
        exponents[row] = E
        if stochastic:
            for j in range(block // 2):
                i = low + 2 * j
                up = uint32(uint32(noise(i, begin, secret) >> uint32(9)) - ONE_BITS)
                even = code_fp4(mine[2 * j], factor, up, marked)
                up = uint32(uint32(noise(i + 1, begin, secret) >> uint32(9)) - ONE_BITS)
                out[j] = uint8(even | uint32(code_fp4(mine[2 * j + 1], factor, up, marked) << uint32(4)))
        else:
            for j in range(block // 2):
                even = code_fp4(mine[2 * j], factor, NEAREST, marked)
                out[j] = uint8(even | uint32(code_fp4(mine[2 * j + 1], factor, NEAREST, marked) << uint32(4)))


@njit
def level_fp4(code: uint32) -> float32:
    """Return the value of a code's low four bits, relative to the scale."""
    size = uint32(code & uint32(7))
    magnitude = uint32(0) if size == uint32(0) else uint32(uint32(size + uint32(120)) << MANTISSA_BITS)
    return number_of(magnitude | uint32(uint32(code & uint32(8)) << uint32(28)))


def decode_fp4(exponents: Octets, packed: Octets, share: float, out: Numbers, block: int, add: bool) -> None:
    """Decode whole blocks, overwriting or adding to float32 ``out``."""
    for row in range(len(out) // block):
        low, high = row * block, (row + 1) * block
        mine, target = packed[low // 2 : high // 2], out[low:high]
        E = uint32(exponents[row])
        scale = ZERO if E < SMALLEST_E else NAN if E == NOT_FINITE else number_of(uint32(E << MANTISSA_BITS))
        factor = scale * float32(share)
        if add:
            for j in range(block // 2):
                both = uint32(mine[j])
                target[2 * j] += level_fp4(both) * factor
                target[2 * j + 1] += level_fp4(uint32(both >> uint32(4))) * factor
        else:
            for j in range(block // 2):
                both = uint32(mine[j])
                target[2 * j] = level_fp4(both) * factor
                target[2 * j + 1] = level_fp4(uint32(both >> uint32(4))) * factor


@njit(fastmath={"reassoc"})
def plus(total: float32, term: float32) -> float32:
    """Add to a sum whose order the compiler may choose, so that it can vectorize the loop."""
    return total + term


def step_sgd(
    anchor: Numbers, delta: Numbers, old: Numbers, momentum: Numbers, decay: float, lr: float, nesterov: bool
) -> tuple[float, float]:
    """Run ``OuterSGD.step`` with existing momentum, writing the new anchor to ``delta`` and momentum to ``momentum``.

    Returns the squared norms of the delta and of the anchor's change, whose last bits vary between CPUs.
    """
    mu, rate, delta_sq, update_sq = float32(decay), float32(lr), ZERO, ZERO
    for i in range(len(delta)):
        before, gradient = anchor[i], delta[i]
        velocity = old[i] * mu + gradient
        after = before - (gradient + velocity * mu if nesterov else velocity) * rate
        momentum[i], delta[i] = velocity, after
        delta_sq = plus(delta_sq, gradient * gradient)
        update_sq = plus(update_sq, (after - before) * (after - before))
    return float(delta_sq), float(update_sq)
