"""An island's view of the token budget: the learning-rate schedule, and the events for `status`."""

import logging
from collections.abc import Sequence

from torchtitan_diloco.outer.budget import is_automatic, other_budget
from torchtitan_diloco.outer.history.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.semi_sync.base import Setup

logger = logging.getLogger(__name__)


def schedule_step(steps: int, tokens: int, budget: int) -> int:
    """Return the position after ``tokens`` in a schedule of ``steps`` steps. Past the budget it stays at the last step."""
    return min(steps - 1, steps * tokens // budget)


def tokens_before(progress: int, steps: int, budget: int) -> int:
    """Return the share of the budget that a pretrained checkpoint at ``progress`` of ``steps`` stands for."""
    return -(-budget * progress // steps)


class BudgetTracker:
    """Tracks the run's budget, as of the results that the island has applied.

    It runs on the training thread of every rank. All ranks get the same arguments, and so compute the same learning rate.
    """

    def __init__(self, setup: Setup, configured: int) -> None:
        self._setup = setup
        self._configured = configured
        self.tokens = configured
        self._reported: tuple[int, int] | None = None
        self._last_step = ENDLESS

    def follow(self, clock: SlotClock, amendments: Sequence[Amendment], merged: int) -> None:
        """Take the run's budget, and report it with the ``merged`` tokens."""
        assert clock.budget is not None
        before = self.tokens
        self.tokens = clock.budget.in_effect(amendments).tokens
        # The operator's `amend` replaces the configured budget on purpose, so the files need no edit.
        is_amended = any(TOKENS in each.changes and not is_automatic(each) for each in amendments)
        is_unexpected = self.tokens not in (before, self._configured) and not is_amended
        if is_unexpected and self._setup.group.is_gateway:
            logger.warning("%s", other_budget(self._configured, self.tokens))
        if self._last_step != clock.steps:
            self._last_step = clock.steps
            if clock.steps != ENDLESS and self._setup.group.is_gateway:
                logger.info("the token budget ends at step %d", clock.last_step)
        if self._reported != (self.tokens, merged):
            self._reported = self.tokens, merged
            configured = {} if is_amended else {"configured": self._configured}
            self._setup.trace.event("budget", tokens=self.tokens, merged=merged, **configured)

    def schedule_step(self, tokens: int) -> int:
        """Return the position in the inner schedule after the run has trained ``tokens``."""
        if start := self._setup.cooldown_start:
            # The island's schedule was built for its own file's cooldown, which another site may have lengthened.
            tokens = start + (tokens - start) * (self._configured - start) // max(1, self.tokens - start)
            return schedule_step(self._setup.steps, tokens, self._configured)
        return schedule_step(self._setup.steps, tokens, self.tokens)
