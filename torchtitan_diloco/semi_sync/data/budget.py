"""An island's view of the token budget: the learning-rate schedule, when to wait, and the events for `status`."""

import logging
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from torchtitan_diloco.outer.budget import is_automatic, other_budget
from torchtitan_diloco.outer.history.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup

logger = logging.getLogger(__name__)


def schedule_step(steps: int, tokens: int, budget: int) -> int:
    """Return the position after ``tokens`` in a schedule of ``steps`` steps. Past the budget it stays at the last step."""
    return min(steps - 1, steps * tokens // budget)


def tokens_before(progress: int, steps: int, budget: int) -> int:
    """Return the share of the budget that a pretrained checkpoint at ``progress`` of ``steps`` stands for."""
    return -(-budget * progress // steps)


class MergedTokens(NamedTuple):
    """The run's merged tokens before ``slot``."""

    tokens: int = 0
    slot: int = 0

    @classmethod
    def of(cls, state: OuterState) -> "MergedTokens":
        return cls(state.merged_tokens, state.slot)


class BudgetTracker:
    """Tracks the run's budget and merged tokens, as of the results that the island has applied.

    It runs on the training thread of every rank. All ranks get the same arguments, and so compute the same learning rate.
    Only the gateway calls ``is_covered``.
    """

    def __init__(self, setup: Setup, configured: int) -> None:
        self._setup = setup
        self._configured = configured
        self.tokens = configured
        self.merged = MergedTokens()
        self._reported: tuple[int, int] | None = None
        self._last_step = ENDLESS
        self._samples: deque[tuple[int, int]] = deque()  # the island's and the run's merged tokens

    def follow(self, clock: SlotClock, amendments: Sequence[Amendment], merged: MergedTokens | None) -> None:
        """Take the run's budget and, unless None, its merged tokens."""
        assert clock.budget is not None
        before = self.tokens
        self.tokens = clock.budget.in_effect(amendments).tokens
        self.merged = merged or self.merged
        # The operator's `amend` replaces the configured budget on purpose, so the files need no edit.
        is_amended = any(TOKENS in each.changes and not is_automatic(each) for each in amendments)
        is_unexpected = self.tokens not in (before, self._configured) and not is_amended
        if is_unexpected and self._setup.group.is_gateway:
            logger.warning("%s", other_budget(self._configured, self.tokens))
        if self._last_step != clock.steps:
            self._last_step = clock.steps
            if clock.steps != ENDLESS and self._setup.group.is_gateway:
                logger.info("the token budget ends at step %d", clock.last_step)
        if self._reported != (self.tokens, self.merged.tokens):
            self._reported = self.tokens, self.merged.tokens
            configured = {} if is_amended else {"configured": self._configured}
            self._setup.trace.event("budget", tokens=self.tokens, merged=self.merged.tokens, **configured)

    def is_covered(self, merged: int, own: int, unmerged: int, fragments: int) -> bool:
        """Estimate whether the work that awaits a merge will spend the budget. Call on the gateway after every result.

        The other islands are assumed to hold unmerged work in the proportion in which they have contributed to the last
        two sync intervals of this one.

        Args:
            merged: The run's merged tokens.
            own, unmerged: This island's part of them, and its tokens that can still be merged.
        """
        samples = self._samples
        if samples and (own < samples[-1][0] or merged < samples[-1][1]):  # the run has left that history
            samples.clear()
        if not samples or own > samples[-1][0]:
            samples.append((own, merged))
        if len(samples) > 2 * fragments + 1:
            samples.popleft()
        own_before, before = samples[0]
        own_after, after = samples[-1]
        # Less than a sync interval of samples says too little about the other islands.
        scale = (after - before) / (own_after - own_before) if len(samples) > fragments else 1.0
        return merged + unmerged * max(1.0, scale) >= self.tokens

    def schedule_step(self, clock: SlotClock, step: int, own: Sequence[int]) -> int:
        """Return the position in the inner schedule after the island's ``step``.

        Merged tokens grow only at slots. In between, they are extrapolated with the run's mean tokens per step, and at
        least by the island's ``own`` new tokens in each fragment. Before the first merge, all islands are assumed alike.
        """
        tokens, slot = self.merged
        # The sum, over the fragments, of the step at which each was last sent.
        sent_at = sum(clock.due(each) for each in range(max(0, slot - clock.fragments), slot))
        if sent_at and tokens > 1:  # pretrained weights count as one token
            with_own_work = tokens + sum(own) // len(own)
            extrapolated = tokens * step * clock.fragments // sent_at
            tokens = max(with_own_work, extrapolated)
        else:
            tokens += max(own) * self._setup.config.num_islands
        if start := self._setup.cooldown_start:
            # The island's schedule was built for its own file's cooldown, which another site may have lengthened.
            tokens = start + (tokens - start) * (self._configured - start) // max(1, self.tokens - start)
            return schedule_step(self._setup.steps, tokens, self._configured)
        return schedule_step(self._setup.steps, tokens, self.tokens)
