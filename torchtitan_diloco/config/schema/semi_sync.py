"""The subsections of [semi_sync] that define the outer step: optimizer, merge rule and codec."""

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from torchtitan_diloco.config.schema.markers import OfRule
from torchtitan_diloco.config.schema.ranges import (
    AT_LEAST_0,
    AT_LEAST_1,
    BELOW_1,
    CODEC_BLOCK,
    OUTER_LR,
    PATTERN,
    POSITIVE,
    POSITIVE_SHARE,
    registered,
)
from torchtitan_diloco.outer.optim.adaptive import FADE
from torchtitan_diloco.outer.registry import MERGE, OUTER, WIRE
from torchtitan_diloco.outer.shares import Weight


@dataclass(kw_only=True, slots=True)
class OuterConfig:
    """[semi_sync.outer]: the outer optimizer"""

    name: Annotated[str, registered(OUTER)] = "sgd"
    """Registered outer optimizer: "sgd", "adamw" or a plug-in, whose own keys go in [semi_sync.outer.options]."""
    lr: Annotated[float, OUTER_LR] = 0.7
    """Outer learning rate."""
    momentum: Annotated[float, BELOW_1] = 0.9
    """Outer momentum; with "adamw", beta1."""
    nesterov: bool = True
    """Use Nesterov momentum ("sgd" only)."""
    adaptive: bool = False
    """Fit the step to each slot's contributors. `lr` and `momentum` are then a lone island's."""
    fade_ratio: Annotated[float, POSITIVE_SHARE] = FADE
    """With `adaptive`, the last share of the run, over which the momentum falls to zero."""
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    """How the outer learning rate falls over the run, from `lr` at its first slot to min_lr_factor times `lr` at its last."""
    min_lr_factor: Annotated[float, POSITIVE_SHARE] = 0.1
    """Share of `lr` that the schedule ends with."""
    beta2: Annotated[float, BELOW_1] = 0.95
    """Decay of the second moment ("adamw" only)."""
    eps: Annotated[float, POSITIVE] = 1e-8
    """Added to the denominator ("adamw" only)."""
    weight_decay: Annotated[float, AT_LEAST_0] = 0.0
    """Decoupled weight decay of the global parameters ("adamw" only)."""
    options: dict[str, Any] = field(default_factory=dict, metadata={"free": True})
    """The keys that a plug-in declares."""


@dataclass(kw_only=True, slots=True)
class MergeGroup:
    """One [[semi_sync.merge.rules]] table: the merge rule and outer learning rate of some parameters"""

    match: Annotated[str, PATTERN]
    """Regular expression, searched for in parameter names. It must select at least one parameter."""
    method: Annotated[str, registered(MERGE)]
    """Merge rule of these parameters."""
    lr_factor: Annotated[float, OUTER_LR] = 1.0
    """Outer learning rate of these parameters, as a multiple of semi_sync.outer.lr."""


@dataclass(kw_only=True, slots=True)
class MergeConfig:
    """[semi_sync.merge]: how deltas are merged"""

    method: Annotated[str, registered(MERGE)] = "mean"
    """The merge rule."""
    weight: Literal["tokens", "steps", "equal"] = "tokens"
    """Weight of an island's delta: "tokens" is tokens^2 / steps (quantity times effective batch), "equal" one for all."""
    rules: list[MergeGroup] = field(default_factory=list)
    """Exceptions to `method` for groups of parameters; the first match wins."""
    ties_density: Annotated[float, POSITIVE_SHARE, OfRule("ties")] = 0.1
    """Share of each delta's entries that "ties" keeps."""
    dare_drop: Annotated[float, BELOW_1, OfRule("dare")] = 0.1
    """Share of each delta's entries that "dare" drops."""
    iso_c_block: Annotated[int, AT_LEAST_1, OfRule("iso_c_fast")] = 2560
    """Most rows or columns of a matrix's shorter side in one block of "iso_c_fast". Fewer save time and raise the loss."""
    device: Literal["cpu", "auto"] = "cpu"
    """Where rules other than the mean run; "auto" = on the GPU of the merging island, hub or worker, if it has one."""
    consensus: bool = False
    """Write a `consensus` event for each committed slot: distance and cosine between the islands' deltas."""


@dataclass(kw_only=True, slots=True)
class OptimizerStateConfig:
    """[semi_sync.optimizer_state]: averaging of the inner optimizer's moments"""

    exp_avg: Annotated[int, AT_LEAST_0] = 0
    """Rounds between two averages of Adam's first moment; 0 = never."""
    exp_avg_sq: Annotated[int, AT_LEAST_0] = 0
    """Rounds between two averages of Adam's second moment; 0 = never."""
    wire: Literal["bf16", "fp32"] = "bf16"
    """Format in which moments are sent, also for the "fisher" merge rule."""

    @property
    def periods(self) -> dict[str, int]:
        """The periods of the moments that are averaged."""
        periods = {"exp_avg": self.exp_avg, "exp_avg_sq": self.exp_avg_sq}
        return {name: period for name, period in periods.items() if period}


def merge_weight(merge: MergeConfig, outer: OuterConfig) -> Weight:
    """Return how deltas are weighted. The adaptive outer step has weights of its own."""
    return "adaptive" if outer.adaptive else merge.weight


def is_plain_mean(merge: MergeConfig, moments: OptimizerStateConfig) -> bool:
    """Whether slots compute only the mean of the deltas, which needs no tensor names or shapes."""
    return merge.method == "mean" and not (merge.rules or merge.consensus or moments.periods)


@dataclass(kw_only=True, slots=True)
class CodecConfig:
    """[semi_sync.codec]: how deltas are encoded"""

    wire: Annotated[str, registered(WIRE)] = "fp32"
    """Registered codec: "fp32", "bf16", "int8", "int4", "fp4_e3m0", "topk" or "topk_2bit"."""
    error_feedback: bool = False
    """Add what the codec lost in one slot to the delta of the next."""
    error_decay: Annotated[float, POSITIVE_SHARE] = 1.0
    """Factor on an island's error-feedback residual in each round; SparseLoCo uses 0.95."""
    rounding: Literal["nearest", "stochastic"] = "nearest"
    """Stochastic rounding is unbiased; its noise is a function of run, slot, fragment and island."""
    block: Annotated[int | None, CODEC_BLOCK] = None
    """Values that share a scale (int8, int4, fp4_e3m0); absent = the codec's own."""
    density: Annotated[float | None, POSITIVE_SHARE] = None
    """Share of the values that topk and topk_2bit send; absent = 1/64."""
    result: Literal["wire", "exact", "fp32", "bf16", "int8", "int4", "fp4_e3m0"] = "wire"
    """Encoding of the merged delta: the same as `wire`, another codec, or "exact", which sends every island's payload."""
    result_feedback: bool | None = None
    """Error feedback for the merged delta, on the hub or island that encodes it; absent = as `error_feedback`."""

    @property
    def result_wire(self) -> str:
        """The merged delta's codec, or "exact"."""
        return self.wire if self.result == "wire" else self.result

    @property
    def has_result_feedback(self) -> bool:
        """Whether whoever encodes the merged delta keeps a residual."""
        wanted = self.error_feedback if self.result_feedback is None else self.result_feedback
        return wanted and self.result_wire not in ("exact", "fp32")
