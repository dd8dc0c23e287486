"""The gateway's part of entering a run: create the outer state, reach the run, and serve a finished one."""

import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.lineage import AWAITED, RANDOM, Origin
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.entry.histories import Saved
from torchtitan_diloco.semi_sync.entry.plan import CatchUp
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.session import Loaded, Session

logger = logging.getLogger(__name__)


class WarmStart(NamedTuple):
    """Where pretrained weights begin: the run's progress, the spent tokens of its budget, and a branch's amendments."""

    progress: int
    tokens: int
    amendments: tuple[Amendment, ...]


class EntryGateway:
    """Finds out what the run has, for ``Entry``. It never touches the model or starts a collective.

    ``connect`` and ``download`` block, so they run in a background thread while the training thread polls. The other
    methods run in the training thread.
    """

    def __init__(self, loop: LoopState, session: Session, checkpoint: Callable[[], Saved]) -> None:
        self._loop = loop
        self.session = session
        self._checkpoint = checkpoint
        self.warm_start: WarmStart | None = None
        self._final: OuterState | None = None  # a copy of the final state while the island serves it

    # ---- the island's own outer state --------------------------------------------------------------------------------

    def has_state(self) -> bool:
        return self.session.outer is not None

    def initial_state(self, anchors: list[torch.Tensor]) -> OuterState:
        """Build an outer state without a history, from one flat float32 tensor per fragment."""
        loop = self._loop
        islands = loop.setup.config.num_islands
        return OuterState.found(
            loop.fragments, loop.optimizer, anchors, islands, loop.data.reassigns, loop.storage, loop.clock
        )

    def found(self, anchors: list[torch.Tensor], step: int) -> None:
        """Make the island's initial weights its outer state. The run replaces that state if it has a better one."""
        loop = self._loop
        self.session.adopt(self.initial_state(anchors))
        self.session.state.leases = loop.data.inherited_leases
        weights_at = loop.setup.weights_at
        awaits_weights = weights_at and loop.setup.island not in weights_at
        self.session.state.origin = Origin(AWAITED if awaits_weights else RANDOM)
        if (start := self.warm_start) is not None:
            feed = loop.setup.feed
            batches = loop.setup.batches
            positions = feed.positions() if feed else batches.inherited if batches else {}
            slot = loop.clock.reached(step)
            self.session.state.begin(start.progress, slot, positions, start.tokens, start.amendments)

    def accept_rollback_in_place(self, step: int) -> None:
        """Keep the restored checkpoint, with its unmerged steps, if it is the target of a requested rollback."""
        self.session.requests.accept_in_place(self.session.state, self._loop.clock.progress(step))

    # ---- reaching the run --------------------------------------------------------------------------------------------

    def connect(self, step: int, *, finished: bool = False) -> Joined:
        """Become a member, and bring the outer state up to the run's."""
        return self.session.enter(self._loop.clock, step, finished)

    def download(self, step: int) -> Joined:
        """Bring a member's outer state up to the run's."""
        return self.session.heal(self._loop.clock, step)

    def restarts_all(self) -> bool:
        """Return whether even the fragments with a current anchor give up their progress."""
        # If the data is redistributed, other islands now read the samples of every fragment's unsent progress.
        return self._loop.data.redistributed

    def start_loading(
        self, reach: Callable[[int], Joined], step: int, sent: Mapping[int, PendingSync]
    ) -> Callable[[], Loaded | None]:
        """Start ``reach(step)`` under ``histories.join_preserving_fork``, and return a function that polls it."""
        return self.session.start_loading(reach, step, self._checkpoint, sent, self.restarts_all())

    def needs_rewarm(self) -> bool:
        """Return whether an inner optimizer without moments is about to update trained weights."""
        replica = self._loop.setup.replica
        is_trained = bool(self.session.state.turn or (self.warm_start and self.warm_start.progress))
        return is_trained and replica is not None and not replica.has_moments

    def step_to_keep_up(self, catch_up: CatchUp, step: int, step_s: float) -> int:
        """Return the step from which a late island continues. It never skips past its next slot."""
        loop = self._loop
        transport = self.session.transport
        if transport is None:
            return step
        under_way = loop.clock.own_step(transport.reached() + 1)
        others = min(under_way, loop.clock.due(loop.next_slot))
        return catch_up.target(step, others, step_s, is_repeatable=not loop.trains_through_faults)

    # ---- a finished run ----------------------------------------------------------------------------------------------

    def prepare_serving(self) -> bool:
        """Copy the final state, since a join may overwrite it. Return False instead if a rollback is requested."""
        if self.session.must_rejoin():
            return False
        self._final = self.session.state.copy()
        return True

    def start_serving(self, step: int) -> Callable[[], Joined | None]:
        def serve() -> Joined:
            return self.connect(step, finished=True)

        return self.session.start(serve)

    def has_met_rollback(self) -> bool:
        return self.session.must_rejoin() or self.session.state.rollbacks != self._loop.rollbacks

    def end_serving(self, *, is_rolled_back: bool) -> None:
        assert self._final is not None
        if is_rolled_back:
            self.session.disconnect("the finished run is rolled back")
            # The weights still belong to the final state. The join that follows compares with it, and stores it.
            self.session.adopt(self._final)
        elif self._loop.budget:
            spent = f"{self._loop.budget.tokens:,}"
            logger.warning("the budget of %s tokens is spent; raise training.tokens here to continue", spent)
        self._final = None
