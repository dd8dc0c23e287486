"""Schedule of the outer learning rate."""

import math
from dataclasses import dataclass, field

from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.slots import SlotClock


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
