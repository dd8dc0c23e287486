"""Schedule of the outer learning rate."""

import math
from dataclasses import dataclass, field

from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.slots import SlotClock


@dataclass(frozen=True, slots=True)
class Schedule:
    """How the outer lr falls over run progress: from all of it at slot 0 to ``least`` times it at the clock's last."""

    shape: Shape = "constant"
    least: float = 1.0
    clock: SlotClock = field(default_factory=lambda: SlotClock(1, 1))

    def factor(self, slot: int) -> float:
        """Of the outer lr at a slot. Rounded, since mathematical libraries differ in the last bit of a cosine."""
        if self.shape == "constant":
            return 1.0
        done = self.clock.share(slot)
        left = 1.0 - done if self.shape == "linear" else (1.0 + math.cos(math.pi * done)) / 2
        return round(self.least + (1.0 - self.least) * left, 9)
