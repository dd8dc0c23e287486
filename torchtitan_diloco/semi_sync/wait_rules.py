"""Decide how far an island may train without its results: up to the budget, a stage, or a share of the run."""

from torchtitan_diloco.outer.outage import UNMERGED_INTERVALS, UNMERGED_SHARE
from torchtitan_diloco.outer.slots import ENDLESS
from torchtitan_diloco.semi_sync.loop_state import LoopState


class WaitRules:
    """Compares the estimate of the run's tokens with its thresholds. It changes nothing.

    Only the gateway has one, since it alone knows the deltas in flight.
    """

    def __init__(self, loop: LoopState) -> None:
        self._loop = loop

    def has_trained_enough(self, step: int) -> bool:
        """Return whether the pending work will spend the token budget."""
        loop = self._loop
        if loop.budget is None or loop.clock.steps != ENDLESS:
            return False
        return self._has_reached(loop.budget.tokens, step)

    def exceeds_unmerged_share(self, step: int, slot: int) -> bool:
        """Return whether the steps since ``slot`` was due are as much of the run as may stay unmerged."""
        loop = self._loop
        overdue_steps = step - loop.clock.due(slot)
        if overdue_steps < UNMERGED_INTERVALS * loop.own_interval(slot):
            return False
        if loop.budget is None:
            return overdue_steps >= UNMERGED_SHARE * loop.clock.last_step
        return self._has_reached(loop.run_tokens.merged + int(UNMERGED_SHARE * loop.budget.tokens), step)

    def delays_stage(self, step: int, slot: int) -> bool:
        """Return whether further steps without the result of ``slot`` would belong to the next stage.

        Only merges can begin that stage. It may be one sync interval late, so that a short fault makes nobody wait.
        """
        loop = self._loop
        is_late = step - loop.clock.due(slot) >= loop.setup.config.overlap + loop.own_interval(slot)
        if not (is_late and loop.budget and loop.outer):
            return False
        threshold = loop.live_config.next_threshold(slot, loop.outer.inherited_tokens)
        return threshold is not None and self._has_reached(threshold, step)

    def _has_reached(self, tokens: int, step: int) -> bool:
        """Return whether the run has trained that many tokens."""
        loop = self._loop
        # A decoupled island's counters leave those out, and a slow link delays them past the slots that they answer.
        own = [loop.unmerged_tokens(index) for index in range(len(loop.fragments))]
        return loop.run_tokens.estimate(step, own, loop.counters.step_tokens) >= tokens
