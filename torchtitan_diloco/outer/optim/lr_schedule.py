"""Schedule of the outer learning rate."""

import math
from dataclasses import dataclass, field

from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.slots import SlotClock


@dataclass(frozen=True, slots=True)
class Schedule:
    """Decay of the outer learning rate over run progress, from factor 1 at slot 0 to ``least`` at the last slot."""

    shape: Shape = "constant"
    least: float = 1.0
    clock: SlotClock = field(default_factory=lambda: SlotClock(1, 1))

    def factor(self, slot: int) -> float:
        """Return the learning-rate factor at a slot, rounded because math libraries differ in a cosine's last bit."""
        if self.shape == "constant":
            return 1.0
        done = self.clock.share(slot)
        left = 1.0 - done if self.shape == "linear" else (1.0 + math.cos(math.pi * done)) / 2
        return round(self.least + (1.0 - self.least) * left, 9)
