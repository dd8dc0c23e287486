"""The subsections of [semi_sync]: the outer optimizer, merge rule and codec, the options of two methods, and the guard."""

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from torchtitan_diloco.config.schema.ranges import (
    AT_LEAST_0,
    AT_LEAST_1,
    BELOW_1,
    CODEC_BLOCK,
    GUARD_THRESHOLD,
    OUTER_LR,
    PATTERN,
    POSITIVE,
    POSITIVE_SHARE,
    SECONDS,
    SHARE,
    OfRule,
    between,
    registered,
)
from torchtitan_diloco.outer.optim.schedule import FADE
from torchtitan_diloco.outer.quorum import Weight
from torchtitan_diloco.outer.registry import MERGE, OUTER, WIRE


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
        """Whether the hub or island that encodes the merged delta keeps a residual."""
        wanted = self.error_feedback if self.result_feedback is None else self.result_feedback
        return wanted and self.result_wire not in ("exact", "fp32")


@dataclass(kw_only=True, slots=True)
class DecoupledConfig:
    """[semi_sync.decoupled]: options of `semi_sync.method = "decoupled"`"""

    quorum: Annotated[int, AT_LEAST_1] = 1
    """Complete uploads that a merge needs (K). If fewer islands are training, one upload from each of them is enough."""
    grace: Annotated[float, AT_LEAST_0] = 1.0
    """Scale of the adaptive window in which the hub waits for more uploads after the quorum; 0 = merge at once."""
    staleness_discount: Annotated[float, AT_LEAST_0] = 1.0
    """A delta that is s versions old has its weight divided by 1 + s x this value; 0 = no discount, as in the paper."""
    max_staleness: Annotated[int, between(0, 500)] = 8
    """A delta is dropped if its fragment has advanced by more than this many versions since the delta's base version."""
    apply: Literal["rebase", "overwrite"] = "rebase"
    """When a result arrives, "rebase" keeps the local progress that has not been sent yet; "overwrite" discards it, as in
    the paper."""
    replay: str = ""
    """Folder of a finished local run whose event tape this run reproduces (`run --replay`); "" = none."""

    def discount(self, staleness: int) -> float:
        """Return the share of its weight that a delta keeps if it is this many versions old."""
        return 1 / (1 + self.staleness_discount * staleness)


@dataclass(kw_only=True, slots=True)
class GossipConfig:
    """[semi_sync.gossip]: Factored Gossip DiLoCo"""

    mix1: Literal["global", "pair", "none"] = "global"
    """Which islands average their parameters (Mix1) while the inner steps continue: all, random pairs or none."""
    mix2: Literal["global", "pair", "none", "adaptive"] = "pair"
    """Which islands average their deltas (Mix2) while training waits: all, random pairs or none; "adaptive" = pairs, but
    only while the Jensen-Shannon (JS) distance exceeds `js_threshold`."""
    mix2_subset: Literal["all", "auto"] | list[str] = "all"
    """Blocks of the model that Mix2 averages: "all", "auto" (ranked by JS distance), or patterns such as
    ["tok_embeddings", "layers.[01]"]."""
    mix2_fraction: Annotated[float, SHARE] = 0.43
    """Largest share of the parameters that `mix2_subset = "auto"` selects."""
    js_probe_every: Annotated[int, AT_LEAST_0] = 10
    """Rounds between measurements of the Jensen-Shannon (JS) distance between the islands; 0 = off."""
    js_threshold: Annotated[float, AT_LEAST_0] = 0.1
    """JS distance above which `mix2 = "adaptive"` runs Mix2."""
    wait_s: Annotated[float, SECONDS] = 3600.0
    """Seconds to wait for a live partner to reach a mix before continuing without it."""

    @property
    def guided(self) -> bool:
        """Whether Mix2 depends on the JS distance."""
        return self.mix2 == "adaptive" or self.mix2_subset == "auto"


@dataclass(kw_only=True, slots=True)
class GuardConfig:
    """[semi_sync.guard]: the tests of this island's loss and of its deltas' norms; islands may differ in it"""

    mode: Literal["reject", "warn", "off"] = "reject"
    """Leave an outlier out of the merge and reset the island from the anchor; only raise an alert; or measure nothing."""
    threshold: Annotated[float, GUARD_THRESHOLD] = 5.0
    """A delta is an outlier above this multiple of the other islands' norms and of the recent ones
    (docs/guides/guard.md)."""
    max_rejections: Annotated[int, AT_LEAST_0] = 5
    """Rejections after which the island exits, unless it has contributed for a sync interval in between; 0 = no limit.
    A large delta with a healthy loss does not count."""
    loss_rise: Annotated[float, AT_LEAST_0] = 0.2
    """Progress is an outlier if the island's loss exceeds the global model's on the same batches by this many nats per
    token, and does not recover within 32 steps or half a sync interval; 0 = judge by the norm alone."""
    skip_bad_steps: bool = False
    """Skip the update of a step whose loss or gradient norm is more than 6 standard deviations above the last 128 steps'
    mean, whatever `mode` is."""

    @property
    def judges_loss(self) -> bool:
        return self.mode != "off" and self.loss_rise > 0


def merge_weight(merge: MergeConfig, outer: OuterConfig) -> Weight:
    """Return how deltas are weighted. The adaptive outer step has weights of its own."""
    return "adaptive" if outer.adaptive else merge.weight


def is_plain_mean(merge: MergeConfig, moments: OptimizerStateConfig) -> bool:
    """Whether slots compute only the mean of the deltas, which needs no tensor names or shapes."""
    return merge.method == "mean" and not (merge.rules or merge.consensus or moments.periods)
