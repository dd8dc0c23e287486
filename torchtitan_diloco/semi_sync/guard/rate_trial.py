"""Notice a learning rate far above any that the island has had, which the loss guard then tests at every send.

At a ruinous rate, an island's weights can have a lower loss than young anchors, but only at that very point. The outer
step goes past it, and ruins the anchors. During a trial, the guard therefore also evaluates the weights beyond the delta.
"""

from dataclasses import dataclass

from torchtitan_diloco.outer.outliers import MIN_HISTORY

RATE_JUMP = 16.0
"""The factor by which a learning rate must rise at once to be doubted."""
REACH = 2.0
"""The multiple of the delta at which a trial evaluates the weights. Outer steps with momentum add up to about this."""
INTERVALS = MIN_HISTORY + 1
"""The sync intervals that a new rate must pass in a row."""


@dataclass(slots=True)
class RateTrial:
    """The island's highest trusted learning rate, and the trial of a much higher one.

    Attributes:
        peak: That rate, or 0 if it is unknown.
        step: The latest step that was recorded.
        steps_left: The steps that must still pass; 0 outside a trial.
    """

    peak: float = 0.0
    step: int = 0
    steps_left: int = 0

    def add(self, step: int, rate: float, interval: int) -> None:
        """Record the learning rate of a step."""
        # The run's warm-up has gone on during any steps that the island has skipped.
        warm_up = max(1.0, (step - 1) / max(1, self.step))
        self.step = step
        if self.steps_left:
            self.steps_left -= 1
        elif 0 < RATE_JUMP * warm_up * self.peak < rate:
            self.steps_left = INTERVALS * interval
        if not self.steps_left:
            self.peak = max(self.peak, rate)

    def doubts(self, rate: float) -> bool:
        """Return whether progress at this rate needs the test. A rate that the user has corrected does not."""
        return self.steps_left > 0 and rate > 2 * self.peak

    def repeat(self, interval: int, probation: int) -> None:
        """Begin a trial again after a rejection, and after the steps of its ``probation``."""
        if self.steps_left:
            self.steps_left = probation + INTERVALS * interval
