"""Decide what a joining island waits for while no island is training.

A stopped run is restarted by its last member (see ``outer.saved_membership``), and a new run by its
``lighthouse.first_island``. Any other run is bootstrapped by enough islands together (see ``outer.bootstrap``).
"""

import logging

from torchtitan_diloco.exchange.gloo.membership import Peer
from torchtitan_diloco.exchange.gloo.primary import PrimaryComponent
from torchtitan_diloco.exchange.transport import Hello
from torchtitan_diloco.outer.bootstrap import awaited, may_bootstrap
from torchtitan_diloco.outer.saved_membership import WAITING
from torchtitan_diloco.outer.state import OuterState

logger = logging.getLogger(__name__)

GUIDE = "docs/guides/lighthouse.md#go-on-without-a-site"


class StartRule:
    """Used by the thread that joins. Nothing here blocks on the network.

    Attributes:
        found: The value of ``semi_sync.found`` that is in effect.
    """

    def __init__(self, hello: Hello, primary: PrimaryComponent, first_island: int | None) -> None:
        self._hello = hello
        self._primary = primary
        self._together = hello.together
        self._first_island = None if hello.together else first_island
        # Beside a first island, or after damage, a weaker rule could start a second model.
        needs_all = self._first_island is not None or primary.file.is_damaged
        self.found = "wait_all" if needs_all else hello.found

    def is_restart(self, peers: list[Peer]) -> bool:
        """Whether the saved membership decides who starts. A member of a release before 0.6.0 would not follow it."""
        members = self._primary.known(peers).members
        has_older_member = any(p.note is None and p.phase in WAITING and p.island in members for p in peers)
        return bool(members) and not (self._together or has_older_member)

    def start_alone_if_asked(self, state: OuterState, peers: list[Peer]) -> None:
        """Make this island the only member if the user overrides the rule, or has chosen it to start a new run."""
        primary = self._primary
        if primary.file.is_overridden():
            logger.warning("resuming without the other islands, because of %s", primary.file.override)
            primary.take_over()
            primary.file.clear_override()
            self._together = False
        elif self._first_island == self._hello.island:
            # The setting stays in the site's file, so it must have no effect once there is any sign of a run.
            has_trained = state.turn or primary.file.is_damaged or any(p.slot > state.slot for p in peers)
            if not has_trained and not primary.known(peers).islands:
                primary.found()

    def may_start(self, peers: list[Peer]) -> bool:
        """Whether this island may restart the run, or bootstrap it with the islands that wait."""
        if self.is_restart(peers):
            return not self._primary.awaited(peers)
        waiting = [p.island for p in peers if p.phase in WAITING]
        if self._first_island is not None and self._first_island not in waiting:
            return False  # added sites must not make up for that island
        is_overdue = any(p.phase == "due" for p in peers)
        return may_bootstrap(self.found, self._hello.num_islands, len(waiting), is_overdue)

    def describe(self, state: OuterState, patience_s: float, peers: list[Peer]) -> str:
        """Name what the island waits for, and for a stopped run the way to go on without it."""
        override = self._primary.file.override
        if self.is_restart(peers):
            goal = self._describe_members(peers)
            remedy = f"keep both sites' jobs queued; if that site is lost for good, see {GUIDE} on creating {override}"
        elif state.turn:
            goal = awaited(self.found, self._hello.num_islands, patience_s)
            remedy = f"if this island has the newest model, create {override} to resume without the others"
        elif self._first_island is not None:
            return f"island {self._first_island} (lighthouse.first_island), or any island that is training"
        else:
            return awaited(self.found, self._hello.num_islands, patience_s)
        return f"{goal} ({remedy})" if override and state.turn else goal

    def _describe_members(self, peers: list[Peer]) -> str:
        saved = self._primary.known(peers)
        names = " or ".join(saved.name(island) for island in self._primary.awaited(peers)) or "another island"
        if self._hello.island not in saved.members:
            return f"{names}, which last had the run's newest model"
        if len(saved.members) == 1 and self._primary.saved.islands:
            return f"{names}, which left with a newer model than this island's checkpoint"
        return f"{names}, which may have trained on without this island"
