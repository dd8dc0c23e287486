"""Where outer momentum starts to do harm: the measurements behind the note of ``validate``. Nothing is tuned."""

from typing import NamedTuple

from benchmarks.quality_study.arms import DECOUPLED
from benchmarks.quality_study.comparison import Arm
from benchmarks.quality_study.search import INNER_LR, MOMENTUM, OUTER_LR

Outer = tuple[float, float]
"""An outer rate and momentum."""

ADVISED = (0.7, 0.5)
"""What the note suggests."""
USUAL = ((1.0, 0.0), (0.7, 0.8), (0.7, 0.9))
LOW_RATES = ((0.4, 0.9), (0.2, 0.9))

METHODS = {
    "DiLoCo": {},
    "Decoupled, RDA, fp4": DECOUPLED
    | {
        "semi_sync.merge.method": "rda",
        "semi_sync.merge.rules": [{"match": "embeddings|lm_head", "method": "mean"}],
        "semi_sync.codec.wire": "fp4_e3m0",
    },
}


class Case(NamedTuple):
    method: str
    islands: int
    sync_every: int

    def arm(self, outer: Outer) -> Arm:
        settings = {"semi_sync.num_islands": self.islands, "semi_sync.sync_every": self.sync_every}
        rates = {INNER_LR: 0.01, OUTER_LR: outer[0], MOMENTUM: outer[1]}
        return Arm("/".join(map(str, (*self, *outer))), METHODS[self.method] | settings | rates)


TRIED: dict[Case, tuple[Outer, ...]] = {
    Case("DiLoCo", islands, sync_every): USUAL + LOW_RATES * (sync_every == 20)
    for islands in (2, 8)
    for sync_every in (5, 20, 100)
} | {Case("Decoupled, RDA, fp4", 2, 20): LOW_RATES}
"""What each case compares with the advised settings."""

ARMS = [case.arm(outer) for case, tried in TRIED.items() for outer in (ADVISED, *tried)]
