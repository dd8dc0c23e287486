"""The arms of the study through the real trainer (``benchmarks.study``), as overrides of its base file."""

import math
from functools import partial

from benchmarks.quality_study.comparison import Arm
from benchmarks.quality_study.search import BETA1, BETA2, ERROR_DECAY, INNER_LR, MOMENTUM, OUTER_LR, Point
from harness.settings import Settings, section
from torchtitan_diloco.config.schema.run import RunConfig

RULES, LR_FACTOR = "semi_sync.merge.rules", "lr_factor"
FRAGMENTS, OVERLAP = 10, 0.05
"""The recipe's fragments, reduced for a model of few tensors, and its overlap as a share of H."""
ISO_C_BLOCKS = 2  # as the default block size makes of the 14B model's width

MUON = {"optimizer.name": "Muon"}
DECOUPLED = {"semi_sync.method": "decoupled", "transport.kind": "hub"}
HYBRID = {"semi_sync.merge.method": "rda", RULES: [{"match": "tok_embeddings|lm_head", "method": "mean"}]}
GOSSIP = {"method": "gossip", "gossip.mix1": "global", "gossip.mix2": "pair", "gossip.js_probe_every": 0}
SPARSE = {
    "wire": "topk_2bit",
    "density": 1 / 8,
    "error_feedback": True,
    "result": "exact",
}
"""The highest density that uploads at most a quarter of fp4's bytes."""


def study_arms(base: RunConfig) -> list[Arm]:
    islands, batch = base.semi_sync.num_islands, base.training.local_batch_size
    inner = {INNER_LR: base.optimizer.lr * 2}

    def single(name: str, count: int, settings: Settings, decay: Point) -> Arm:
        """One model on the batches of ``count`` islands. It has fewer settings to tune, so it also tunes a decay rate."""
        alone = {
            "semi_sync.method": "none",
            "semi_sync.num_islands": 1,
            "training.local_batch_size": count * batch,
        }
        return Arm(name, alone | settings, inner | decay, share=count / islands)

    def outer(name: str, settings: Settings, lr: float, momentum: float, more: Point | None = None) -> Arm:
        return outer_arm(name, settings, lr, momentum, inner | (more or {}))

    block = math.ceil(base.model.dim / ISO_C_BLOCKS)
    # Through a hub, half the interval in four bits is the most traffic that stays 100 times below data parallel's.
    frugal = {"transport.kind": "hub"} | section(
        "semi_sync",
        {"sync_every": base.semi_sync.sync_every // 2, "merge.method": "rda", "codec.wire": "int4"},
    )
    return [
        single("one_island", 1, {}, {BETA2: base.optimizer.beta2}),
        single("dp_adamw", islands, {}, {BETA2: base.optimizer.beta2}),
        single("dp_muon", islands, MUON, {BETA1: base.optimizer.beta1}),  # Muon's momentum
        outer("diloco", {}, 0.7, 0.7),
        outer("muloco", MUON, 0.7, 0.7),
        outer("iso_c", {"semi_sync.merge.method": "iso_c"}, 1.0, 0.7),
        outer(
            "iso_c_fast", section("semi_sync.merge", {"method": "iso_c_fast", "iso_c_block": block}), 1.0, 0.7
        ),
        outer("rda_hybrid", HYBRID, 0.5, 0.7),
        outer("gossip", section("semi_sync", GOSSIP), 0.5, 0.7),
        outer("sparseloco", section("semi_sync.codec", SPARSE), 1.0, 0.4, {ERROR_DECAY: 0.95}),
        outer("decoupled", DECOUPLED, 0.7, 0.7),
        outer("recipe_14b", recipe_settings(base.semi_sync.sync_every), 0.5, 0.7),
        outer("muloco_rda_int4", MUON | frugal, 0.55, 0.7),
    ]


def outer_arm(name: str, settings: Settings, lr: float, momentum: float, more: Point) -> Arm:
    """Return an arm that tunes the outer rate and momentum, ``more``, and the rate of its merge groups if it has any."""
    start = {OUTER_LR: lr, MOMENTUM: momentum} | more
    if RULES not in settings:
        return Arm(name, settings, start)
    return Arm(name, settings, start | {LR_FACTOR: 1.4}, derive=partial(_with_factor, settings[RULES]))


def recipe_settings(sync_every: int, fragments: int = FRAGMENTS) -> Settings:
    """Return the Decoupled DiLoCo paper's method and merge rules in int4, with the 14B recipe's streaming scaled down."""
    streaming = {"fragments": fragments, "overlap": math.ceil(OVERLAP * sync_every)}
    others = {"optimizer.name": "AdamW", "semi_sync.decoupled.quorum": 1, "semi_sync.codec.wire": "int4"}
    return DECOUPLED | section("semi_sync", streaming) | HYBRID | others


def _with_factor(rules: list[Settings], point: Point) -> Settings:
    """Move the factor of the outer rate into the merge rules' tables."""
    settings: Settings = {key: value for key, value in point.items() if key != LR_FACTOR}
    return settings | {RULES: [rule | {LR_FACTOR: point[LR_FACTOR]} for rule in rules]}
