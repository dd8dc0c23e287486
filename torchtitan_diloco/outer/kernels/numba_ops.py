"""The outer step, int8 and fp4_e3m0 on CPUs: one pass over the values. The codecs go block by block, each of which stays in
the first cache meanwhile.

Compiled by numba, and so imported by ``compiled`` alone. The bytes and bits are those of ``optimizer``, ``codec.integer`` and
``codec.fp4``, which say what is computed, with every product and sum rounded to float32.

numba computes integers in 64 bits unless each result is cast, which halves the speed. What it keeps on disk follows changes
of this file only: nothing that the loops compute with may be imported from another of ours.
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
    """32 random bits, as ``Noise`` draws them. start: i = 0 times STEP plus the low half of the seed."""
    z = uint32(uint32(uint32(i) * STEP) + start)
    z = uint32(z ^ uint32(z >> uint32(16)))
    z = uint32(uint32(z * FIRST_MULTIPLIER) ^ key)
    z = uint32(z ^ uint32(z >> uint32(15)))
    return uint32(z * SECOND_MULTIPLIER)


def encode_int8(
    values: Numbers, scales: Octets, codes: Octets, block: int, stochastic: bool, start: int, key: int
) -> None:
    """values: float32, whole blocks. scales, codes: bytes, overwritten. start, key: of the noise."""
    begin, secret = uint32(start), uint32(key)
    for row in range(len(values) // block):
        low, high = row * block, (row + 1) * block
        mine, out = values[low:high], codes[low:high]
        most = largest(mine)
        if most < TINY or most >= INFINITY:
            scales[2 * row] = scales[2 * row + 1] = 0 if most < TINY else 255  # 255: NaN
            for i in range(block):
                out[i] = 0
            continue
        product = bits_of(number_of(most) * INVERSE_QMAX)
        scale = min(uint32(uint32(product + uint32(0xFFFF)) & uint32(0xFFFF0000)), LARGEST_SCALE)
        scales[2 * row], scales[2 * row + 1] = uint8(scale >> uint32(16)), uint8(scale >> uint32(24))
        inverse = ONE / number_of(scale)
        if stochastic:
            for i in range(block):
                uniform = float32(np.int32(noise(low + i, begin, secret) >> uint32(8))) * UNIT
                code = np.floor(mine[i] * inverse + uniform)
                out[i] = np.int8(min(max(code, -QMAX), QMAX))
        else:
            for i in range(block):
                out[i] = np.int8(np.rint(mine[i] * inverse))


def decode_int8(scales: Octets, codes: Octets, share: float, out: Numbers, block: int, add: bool) -> None:
    """out: float32, whole blocks; overwritten, or added to."""
    for row in range(len(out) // block):
        low, high = row * block, (row + 1) * block
        mine, target = codes[low:high], out[low:high]
        halves = uint32(uint32(scales[2 * row]) | uint32(uint32(scales[2 * row + 1]) << uint32(8)))
        factor = number_of(uint32(halves << uint32(16))) * float32(share)
        if add:
            for i in range(block):
                target[i] += float32(np.int8(mine[i])) * factor
        else:
            for i in range(block):
                target[i] = float32(np.int8(mine[i])) * factor


@njit
def code_fp4(value: float32, factor: float32, round_up: uint32, marked: uint32) -> uint32:
    """Four bits. round_up: what to add below the last bit that is kept. marked: set in blocks that are not finite."""
    bits = bits_of(value)
    y = number_of(bits & MAGNITUDE) * factor
    y = TOP_LEVEL if y > TOP_LEVEL else y
    doubled = (y if y > ONE else ONE) + y
    code = uint32(uint32(bits_of(doubled) + round_up) >> MANTISSA_BITS)
    return uint32(uint32(code & uint32(7)) | uint32(uint32(uint32(bits & SIGN) >> uint32(28)) | marked))


def encode_fp4(
    values: Numbers, exponents: Octets, packed: Octets, block: int, stochastic: bool, start: int, key: int
) -> None:
    """values: float32, whole blocks. exponents, packed: bytes, overwritten. start, key: of the noise."""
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
    """What the low four bits of a code stand for, in parts of the scale."""
    size = uint32(code & uint32(7))
    magnitude = uint32(0) if size == uint32(0) else uint32(uint32(size + uint32(120)) << MANTISSA_BITS)
    return number_of(magnitude | uint32(uint32(code & uint32(8)) << uint32(28)))


def decode_fp4(exponents: Octets, packed: Octets, share: float, out: Numbers, block: int, add: bool) -> None:
    """out: float32, whole blocks; overwritten, or added to."""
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


def step_sgd(
    anchor: Numbers, delta: Numbers, old: Numbers, momentum: Numbers, decay: float, lr: float, nesterov: bool
) -> None:
    """As ``OuterSGD.step`` where there was a momentum before. delta becomes the new anchor, momentum the new one."""
    mu, rate = float32(decay), float32(lr)
    if nesterov:
        for i in range(len(delta)):
            velocity = old[i] * mu + delta[i]
            momentum[i] = velocity
            delta[i] = anchor[i] - (delta[i] + velocity * mu) * rate
    else:
        for i in range(len(delta)):
            velocity = old[i] * mu + delta[i]
            momentum[i] = velocity
            delta[i] = anchor[i] - velocity * rate
