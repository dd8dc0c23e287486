"""Time and memory that merge rules take on a CPU. Does not import torch."""

import math
from collections.abc import Collection, Sequence

FLOPS = 80e9
"""Float32 operations per second of one core in a large matrix product."""
SVD_WIDE, SVD_TALL, EIGH = 50, 20, 10
"""Time of a factorization, as operations at ``FLOPS`` per entry and row of the shorter side."""

TILE_THREADS = 8
"""Most threads that share a fragment's tiles. Each tile holds the GIL for a part of its time, so more would wait for it."""

RDA_S, FUSED_RDA_S = 1.7e-9, 0.4e-9
"""Seconds per parameter and island: of RDA on decoded deltas, and straight from their encodings."""
_ELEMENTWISE_S = {"mean": 0.0, "rda": FUSED_RDA_S, "ties": 55e-9, "dare": 8e-9, "fisher": 5e-9}
"""Rule -> seconds per parameter and island."""

_COPIES = {
    "mean": (0, 1),
    "rda": (1, 2),
    "iso_c": (1, 7),
    "iso_c_fast": (0, 4),
    "ties": (2, 5),
    "dare": (1, 3),
    "fisher": (3, 3),
}
"""Rule -> float32 copies of a tensor that merging it holds: for each island, and in addition."""


def merge_s(rule: str, shape: Sequence[int], islands: int, block: int) -> float:
    """Return the seconds on one core to merge a tensor, beyond decoding. A third party's rule counts as ``RDA_S``."""
    numel = math.prod(shape)
    if rule not in ("iso_c", "iso_c_fast"):
        return numel * islands * _ELEMENTWISE_S.get(rule, RDA_S)
    if len(shape) < 2:
        return 0.0
    short, long = sorted(shape[-2:])
    if rule == "iso_c":
        return numel * short * (SVD_WIDE if shape[-2] <= shape[-1] else SVD_TALL) / FLOPS
    rows = short / math.ceil(short / block)
    # The Gram matrix's triangle and the final product, then the work on each block's small matrices.
    return numel * rows * (3.2 + (EIGH + 2) * rows / long) / FLOPS


def working_bytes(rule: str, numel: int, islands: int, consensus: bool = False) -> int:
    """Return the memory needed to merge one tensor. A third party's rule counts as "rda"."""
    each, more = _COPIES.get(rule, _COPIES["rda"])
    return 4 * numel * (max(each, consensus) * islands + more)


def is_serial(rules: Collection[str], consensus: bool) -> bool:
    """Return whether a run with these rules merges one tensor at a time, on all threads.

    The bits of "iso_c", "fisher", the consensus metrics and "rda" on decoded deltas depend on the number of threads that
    compute them, and recorded runs must replay. "iso_c_fast" has no serial recordings, and needs the parallelism even with
    the metrics.
    """
    return any(rule in rules for rule in ("rda", "iso_c", "fisher")) or (
        consensus and "iso_c_fast" not in rules
    )


def memory_limit(parameters: int) -> int:
    """Return the bytes that the tensors being merged at once may need: a quarter of the default outer state, or 1 GiB."""
    return max(1 << 30, 2 * parameters)
