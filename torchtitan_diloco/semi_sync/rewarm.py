"""Learning-rate warm-up for an island that has lost its inner optimizer state."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

DEFAULT_STEPS = 20


class Rewarm:
    """Raises the learning rate linearly, on the training thread of every rank.

    Without moments, Adam's first updates have full size in every coordinate and damage a trained model.
    """

    def __init__(self, optimizers: Sequence[Optimizer], steps: int) -> None:
        self._optimizers = optimizers
        self._usual = steps
        self._steps = steps
        self._done = steps  # no warm-up is under way

    def start(self, steps: int = 0) -> None:
        """Begin a warm-up of the usual length, or of ``steps``, unless a longer one has just begun."""
        self._steps = max(steps or self._usual, 0 if self._done else self._steps)
        self._done = 0

    def state(self) -> dict[str, Any]:
        """Describe an unfinished warm-up. A checkpoint does not show it otherwise, since saving fills in zero moments."""
        return {"rewarm": [self._done, self._steps]} if self._done < self._steps else {}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._done, self._steps = state.get("rewarm", (self._done, self._steps))

    def before_step(self) -> None:
        """Scale the coming step's learning rate. The scheduler sets it again after the step."""
        if self._done < self._steps:
            self._done += 1
            for optimizer in self._optimizers:
                for group in optimizer.param_groups:
                    group["lr"] *= self._done / self._steps
