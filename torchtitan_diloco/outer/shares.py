"""An island's share of the merge weight, and how it compares with its share of the tokens. Does not import torch."""

import math
from collections.abc import Sequence
from typing import Literal

from torchtitan_diloco.errors import Finding

Weight = Literal["tokens", "steps", "equal", "adaptive"]

LEAST_RATIO = 0.5
"""An island gets a warning if its share of the weight is under this fraction of its share of the tokens."""


def weights(counts: Sequence[tuple[int, int]], kind: Weight, factors: Sequence[float] = ()) -> list[float]:
    """Normalised weights (float64, sum 1) from each island's (steps, tokens) and optional factor.

    "tokens" is tokens^2 / steps: quantity times effective batch (Decoupled DiLoCo, arXiv 2604.21428, section 3.2).
    "adaptive" is sqrt(tokens). An island without steps has weight zero. Raises ValueError if no island has any steps.
    """
    if kind == "equal":
        raw = [1.0 if steps else 0.0 for steps, _ in counts]
    elif kind == "adaptive":
        raw = [math.sqrt(tokens) if steps else 0.0 for steps, tokens in counts]
    elif kind == "steps":
        raw = [float(steps) for steps, _ in counts]
    else:
        raw = [tokens * tokens / steps if steps else 0.0 for steps, tokens in counts]
    if factors:
        raw = [value * factor for value, factor in zip(raw, factors, strict=True)]
    # sum() rounds differently from Python 3.12 on, and islands need not run the same one.
    total = math.fsum(raw)
    if total == 0.0:
        raise ValueError("no island made an inner step since its last slot")
    return [value / total for value in raw]


def low_weight_warning(
    island: int, weight_share: float, token_share: float, *, has_smaller_batch: bool = True
) -> str | None:
    """Return a warning if the island's work hardly counts in the merge, and None otherwise.

    Args:
        weight_share, token_share: From 0 to 1.
        has_smaller_batch: Whether another island has more tokens per step. If not, accumulation is no remedy.
    """
    if weight_share >= LEAST_RATIO * token_share:
        return None
    remedy = (
        "use gradient accumulation to raise its training.global_batch_size to the largest island's batch "
        "(`torchtitan-diloco plan` recommends the numbers)"
        if has_smaller_batch
        else "its batch is not the cause, so check whether its deltas arrive late, and check semi_sync.merge.weight "
        "if you set it"
    )
    return Finding(
        f"island {island} has {token_share:.0%} of the merged tokens but only {weight_share:.0%} of the merge weight, "
        f"so its work hardly counts",
        remedy,
        key="training.global_batch_size",
    )
