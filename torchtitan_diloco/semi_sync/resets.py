"""Return an island to its anchors when its unmerged progress must not be merged."""

from torchtitan_diloco.observe.tokens import Cause
from torchtitan_diloco.semi_sync.leased_data import DUPLICATE
from torchtitan_diloco.semi_sync.loop_state import LoopState


class Resets:
    """Discards an outer loop's progress. The training threads of all ranks make each call together.

    A reset always covers every fragment, because they have all trained on the same steps. It leaves the outer state
    and the island's step as they are, and counts the discarded tokens as lost.
    """

    def __init__(self, loop: LoopState) -> None:
        self._loop = loop

    def discard_progress(self, cause: Cause) -> None:
        """Load the anchors. The inner optimizer keeps its state."""
        loop = self._loop
        indices = range(len(loop.fragments))
        for flight in loop.flights:
            flight.overdue = None  # snapshot again from the reset weights
        for index in indices:
            loop.begin_at_anchor(index)
        loop.snapshots.restart(loop.flights, indices)
        loop.count_lost(cause)

    def after_damage(self, cause: Cause) -> None:
        """Also drop the inner optimizer's moments, which would damage the weights again."""
        loop = self._loop
        self.discard_progress(cause)
        if loop.setup.replica is not None:
            loop.setup.replica.drop_moments()
            loop.rewarm.start()

    def after_rejection(self) -> None:
        """Also put the island on probation, if the guard judges its loss."""
        loop = self._loop
        self.after_damage("rejected")
        if loop.loss_guard.is_active:
            loop.loss_guard.begin_probation(loop.own_interval(loop.next_slot))
            loop.rewarm.start(loop.setup.rollback_rewarm_steps)

    def after_lost_lease(self) -> None:
        """Discard progress on samples that another island may merge, and read the island's present leases instead."""
        loop = self._loop
        self.discard_progress("duplicate")
        cause = DUPLICATE.format(loop.setup.island)
        loop.data.reread(loop.outer, cause, has_open_slots=loop.has_open_slots())
