"""The outer step's settings in each slot: the learning-rate schedule, and the adaptive step.

The adaptive step (``semi_sync.outer.adaptive``) follows the contributors of each slot. A weighted mean is no longer than
its longest delta, so under a fixed outer step an added island lowers the noise but adds no progress. Summing the deltas
adds progress, but overshoots wherever the islands have made the same correction. The adaptive step applies the mean at
once, and lets the momentum add the rest of the sum over the following rounds.

It uses only operations that IEEE 754 rounds correctly, because every island repeats the step and must get the same bits.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.slots import SlotClock

ADAPTIVE_SETTING = "semi_sync.outer.adaptive"
FULL_SUM = 2.0
"""Up to this effective number of islands, the deltas add up in full. Beyond it, the step grows with its square root."""
FADE = 0.2
"""The default of ``semi_sync.outer.fade_ratio``."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """Decay of the outer learning rate from factor 1 at slot 0 to ``least`` at the last slot, or at the token budget."""

    shape: Shape = "constant"
    least: float = 1.0
    clock: SlotClock = field(default_factory=lambda: SlotClock(1, 1))

    def done(self, slot: int, spent: float | None = None) -> float:
        """Return the share of the run before a slot or, if given, the ``spent`` share of the token budget."""
        return self.clock.share(slot) if spent is None else min(1.0, spent)

    def factor(self, slot: int, spent: float | None = None) -> float:
        """Return the learning-rate factor at a slot, rounded because math libraries differ in a cosine's last bit."""
        if self.shape == "constant":
            return 1.0
        done = self.done(slot, spent)
        left = 1.0 - done if self.shape == "linear" else (1.0 + math.cos(math.pi * done)) / 2
        return round(self.least + (1.0 - self.least) * left, 9)


class AdaptedStep(NamedTuple):
    """A slot's settings of outer SGD. The merged delta is multiplied by ``scale`` first."""

    lr: float
    momentum: float
    scale: float


class HeaviestDelta(NamedTuple):
    """The largest normalized weight in a slot, and the factor by which that delta was discounted for its staleness."""

    weight: float
    discount: float

    @classmethod
    def of(cls, weights: Sequence[float], discounts: Sequence[float] = ()) -> "HeaviestDelta":
        """Take both sequences in the order of the participants. Without ``discounts``, no delta is stale."""
        return cls(*max(zip(weights, discounts or [1.0] * len(weights), strict=True)))

    def adapt(self, lr: float, momentum: float, done: float, fade_ratio: float = FADE) -> AdaptedStep:
        """Return the slot's settings, given those of a lone island and the share of the run that is ``done``.

        Over time, momentum mu multiplies a delta by 1 / (1 - mu). The slot's momentum multiplies it by the effective number
        of islands as well. Up to ``FULL_SUM``, the heaviest island thus makes the progress that it would make alone.
        Normalizing the weights has cancelled the heaviest delta's discount, which the scale restores.
        The momentum falls to zero over the last ``fade_ratio`` of the run.
        """
        fade = min(1.0, (1 - done) / fade_ratio)
        islands = 1 + (1 / self.weight - 1) * fade
        lr *= math.sqrt(min(1.0, FULL_SUM / islands))
        return AdaptedStep(lr, 1 - (1 - momentum * fade) / islands, self.discount)
