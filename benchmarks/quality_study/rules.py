"""The merge rules against the mean, on the character model."""

from benchmarks.quality_study.arms import outer_arm
from benchmarks.quality_study.comparison import Arm
from benchmarks.quality_study.search import BETA2, INNER_LR
from harness.settings import Settings, section

ISLANDS, BASELINE = 8, "Mean"
_INNER = {INNER_LR: 0.014}


def _arm(name: str, settings: Settings, lr: float) -> Arm:
    return outer_arm(name, section("semi_sync", {"num_islands": ISLANDS} | settings), lr, 0.7, _INNER)


ARMS = [
    Arm(
        "Data parallel, AdamW",
        {"semi_sync.num_islands": 1, "semi_sync.method": "none"},
        _INNER | {BETA2: 0.95},
    ),
    _arm(BASELINE, {}, 0.7),
    _arm("RDA", {"merge.method": "rda"}, 0.4),
    _arm(
        "RDA, mean for embeddings",
        {"merge.method": "rda", "merge.rules": [{"match": "embeddings|lm_head", "method": "mean"}]},
        0.4,
    ),
    _arm("Iso-C", {"merge.method": "iso_c"}, 1.0),
    _arm("TIES", {"merge.method": "ties"}, 0.4),
    _arm("DARE", {"merge.method": "dare"}, 0.7),
    _arm("Fisher", {"merge.method": "fisher"}, 0.7),
    _arm("Mean, averaged moments", {"optimizer_state.exp_avg": 3, "optimizer_state.exp_avg_sq": 6}, 0.7),
]
"""Rules that lengthen the delta start at a lower outer rate, and those that shorten it at a higher one."""
