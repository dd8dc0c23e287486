"""A keyed permutation of any number of items, which is computed for single positions and never stored."""

import numpy as np
import numpy.typing as npt

MASK = (1 << 64) - 1
GOLDEN = 0x9E3779B97F4A7C15
"""The fractional part of the golden ratio, times 2**64."""

_FEISTEL_ROUNDS = 8
_MAX_ITEMS = 1 << 62
_MUL1 = 0xBF58476D1CE4E5B9
_MUL2 = 0x94D049BB133111EB


def permute(positions: npt.ArrayLike, n: int, *, seed: int, epoch: int) -> npt.NDArray[np.int64]:
    """Return the items at the given positions of one epoch's order, a keyed permutation of [0, n).

    The method is a balanced Feistel network over the smallest even number of bits that holds n, with cycle walking
    (Black and Rogaway, "Ciphers with Arbitrary Finite Domains", 2002): an output >= n goes through the network again
    until it is < n. The round function is the finaliser of SplitMix64 (Steele, Lea and Flood, 2014), keyed per round.
    It shuffles well, but is not cryptographic. It uses only integer arithmetic, because the streams of NumPy's and
    PyTorch's generators change between releases.

    Args:
        positions: integers in [0, n), any shape.
        n: number of items, 1 <= n <= 2**62.
        seed: of the run.
        epoch: from 0; each has its own order.

    Returns:
        int64 array of the shape of `positions`; over all positions it is a bijection of [0, n).

    Raises:
        ValueError: n or a position is out of range.
    """
    return _walk(positions, n, round_keys(seed, epoch), is_inverse=False)


def positions_of(items: npt.ArrayLike, n: int, *, seed: int, epoch: int) -> npt.NDArray[np.int64]:
    """Return the positions at which `permute` has these items."""
    return _walk(items, n, round_keys(seed, epoch)[::-1], is_inverse=True)


def _walk(numbers: npt.ArrayLike, n: int, keys: list[int], *, is_inverse: bool) -> npt.NDArray[np.int64]:
    """Pass the numbers through the Feistel network until each is below n."""
    if not 1 <= n <= _MAX_ITEMS:
        raise ValueError(f"n must be between 1 and 2**62, not {n}")
    given = np.asarray(numbers, dtype=np.int64)
    if given.size and (int(given.min()) < 0 or int(given.max()) >= n):
        raise ValueError(f"positions must be in [0, {n})")

    half_bits = max(1, ((n - 1).bit_length() + 1) // 2)
    half, low = np.uint64(half_bits), np.uint64((1 << half_bits) - 1)

    values = given.astype(np.uint64).reshape(-1)
    todo = np.arange(values.size)
    while todo.size:  # the network's domain is < 4n, so a pass leaves at most three quarters on average
        left, right = values[todo] >> half, values[todo] & low
        for key in map(np.uint64, keys):
            if is_inverse:
                left, right = right ^ (_mix_array(left + key) & low), left
            else:
                left, right = right, left ^ (_mix_array(right + key) & low)
        values[todo] = (left << half) | right
        todo = todo[values[todo] >= n]
    return values.astype(np.int64).reshape(given.shape)


def round_keys(seed: int, epoch: int) -> list[int]:
    """_FEISTEL_ROUNDS 64-bit keys; every pair (seed, epoch) gives its own set. Integers are taken modulo 2**64."""
    state = _mix(_mix(seed + GOLDEN) + epoch)
    keys = []
    for _ in range(_FEISTEL_ROUNDS):
        state = (state + GOLDEN) & MASK
        keys.append(_mix(state))
    return keys


def _mix(value: int) -> int:
    """SplitMix64 finaliser on a Python integer, modulo 2**64."""
    value &= MASK
    value = ((value ^ (value >> 30)) * _MUL1) & MASK
    value = ((value ^ (value >> 27)) * _MUL2) & MASK
    return value ^ (value >> 31)


def _mix_array(values: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Like `_mix` for an array; unsigned array arithmetic wraps modulo 2**64."""
    values = (values ^ (values >> np.uint64(30))) * np.uint64(_MUL1)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(_MUL2)
    return values ^ (values >> np.uint64(31))
