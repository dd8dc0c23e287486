"""The subsections of [semi_sync] that define the outer step: optimizer, merge rule and codec."""

from dataclasses import dataclass
from typing import Literal


@dataclass(kw_only=True, slots=True)
class OuterConfig:
    """[semi_sync.outer]: the outer optimizer"""

    name: str = "sgd"
    """Outer optimizer."""
    lr: float = 0.7
    """Outer learning rate."""
    momentum: float = 0.9
    """Outer momentum."""
    nesterov: bool = True
    """Use Nesterov momentum."""
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    """How the outer learning rate falls over the run, from `lr` at its first slot to min_lr_factor times `lr` at its last."""
    min_lr_factor: float = 0.1
    """Share of `lr` that the schedule ends with."""


@dataclass(kw_only=True, slots=True)
class MergeConfig:
    """[semi_sync.merge]: how deltas are merged"""

    method: str = "mean"
    """Merge rule."""
    weight: Literal["tokens", "steps", "equal"] = "tokens"
    """Weight of an island's delta: "tokens" is tokens^2 / steps (quantity times effective batch), "equal" one for all."""


@dataclass(kw_only=True, slots=True)
class CodecConfig:
    """[semi_sync.codec]: how deltas are encoded"""

    wire: str = "fp32"
    """Registered codec: "fp32", "bf16", "int8", "int4", "fp4_e3m0" or "topk"."""
    error_feedback: bool = False
    """Add what the codec lost in one slot to the delta of the next; beyond four islands, to the merged delta as well."""
    rounding: Literal["nearest", "stochastic"] = "nearest"
    """Stochastic rounding is unbiased; its noise is a function of run, slot, fragment and island."""
    block: int | None = None
    """Values that share a scale (int8, int4, fp4_e3m0); absent = the codec's own."""
    density: float | None = None
    """Share of the values that topk sends; absent = its own."""
