"""Track the island's data shards and write the ledger.

Assignments change at committed slots, at the same inner step on all ranks; ``outer.samples.assignment`` computes them.
All ranks make each call together. Only the gateway has the outer state and the ledger.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Protocol

from torchtitan_diloco.data.auditing.ledger import Ledger, ranges
from torchtitan_diloco.data.reading.walk import Spans
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.outer.history.in_effect import mixture_at
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.outer.samples.assignment import furthest, lasting_share, share_of
from torchtitan_diloco.outer.samples.leases import Leases
from torchtitan_diloco.outer.state import OuterState

logger = logging.getLogger(__name__)

HEALED = "island {} took the state of another"


class Sharing(Enum):
    """How the islands divide the samples."""

    ROTATING_SHARDS = auto()
    """Every committed slot reassigns the shards. This needs one fragment and no overlap."""
    PERMANENT_SHARDS = auto()
    """A shard stays with its island, even while that island is absent."""
    LEASES = auto()
    """Committed slots lease ranges of samples to the islands (``data.assignment = "elastic"``)."""


class DataMove(Enum):
    """Which samples an island reads after a join or heal. ``entry.plan`` chooses, and ``DataAssignment.move`` acts."""

    CONTINUE = auto()
    """The samples after its own positions. An island without positions starts its share at the committed ones."""
    REREAD = auto()
    """Its share, from the run's committed positions. The uncommitted samples are read again, as their progress is gone.

    With leases, the island gives up those that are about to expire or that a delta in flight may still commit.
    The samples that it has skipped in its leases stay skipped, unless a rollback has undone that.
    """
    SKIP_COMMITTED = auto()
    """With permanent shards: in each stream, the samples after its own position or the committed one, whichever is later."""
    RESUME_PAST_COMMITTED = auto()
    """The same for a joining island, which first takes up its shards as in ``CONTINUE``."""
    GIVE_UP = auto()
    """With leases: as in ``REREAD``, once the island has discarded the progress that its fragments still have."""


class SampleFeed(Protocol):
    """A data loader that reads assigned streams, such as ``data.loader.CorpusDataLoader``.

    Attributes:
        placed: Whether the read positions were restored from a checkpoint.
    """

    placed: bool

    def holds(self) -> dict[str, str]:
        """Return the shards this island may read, by source."""
        ...

    def positions(self) -> dict[str, int]:
        """Return the position of each assigned stream."""
        ...

    def assign(self, positions: Mapping[str, int]) -> None:
        """Read these streams, from these positions on."""
        ...

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Set the mixture weights. Sources that are not listed use their configured weight."""
        ...

    def describe(self) -> dict[str, Any]:
        """Return the seed and sources, for the ledger."""
        ...


class DataAssignment:
    """The streams assigned to one island, as whole shards. ``LeasedData`` implements the same interface with leases.

    Every rank's training thread has one. The gateway chooses the positions and broadcasts them, so all feeds agree.
    ``outer`` is None on the other ranks. The loop calls ``move`` when it enters the run, ``stepped`` after each inner
    step, ``header`` for each delta, and ``after_slot`` (under decoupled, ``read_spans`` or ``restart``) for each result.

    Args:
        feed: None if the loader does not track its samples.
        ledger: The gateway's ledger, if there is one.
        founders: Number of initial members if shards are assigned permanently; None if they are reassigned at slots.
    """

    is_leased = False
    """Whether this is a ``LeasedData``."""
    inherited_leases: Leases | None = None
    """The initial table of a branch, if it and its run have elastic data. Only the gateway has it."""
    has_bounded_leases = False
    """Whether a ``LeaseTerm`` shortens them. It does not in the replay of a tape from before 0.8.0."""

    def __init__(
        self,
        feed: SampleFeed | None,
        ledger: Ledger | None,
        group: IslandGroup,
        island: int,
        founders: int | None = None,
    ) -> None:
        self._feed = feed
        self._ledger = ledger
        self._group = group
        self._island = island
        self.founders = founders
        self.reassigns = founders is None
        self.redistributed = False
        """Whether the samples since the last commit are given up at the next join, as when the island count has changed."""
        self.guest = False
        self.idle = False
        """Whether the island has no data until the next committed slot."""
        self._skipped: dict[str, int] = {}  # stream positions reached by discarded updates
        self._lost = False  # the checkpoint has no data positions: skip everything already read
        self._weights: Mapping[str, float] = {}  # amended mixture weights
        self._kept = False  # the model depends on this assignment, which was restored or read from
        if ledger is not None and feed is not None:
            ledger.begin(feed.describe(), feed.holds())

    @property
    def sharing(self) -> Sharing:
        return Sharing.ROTATING_SHARDS if self.reassigns else Sharing.PERMANENT_SHARDS

    @property
    def has_shards(self) -> bool:
        """False with a loader of the user's own."""
        return self._feed is not None

    # ---- entering --------------------------------------------------------------------------------------------------

    def move(
        self, move: DataMove, outer: OuterState | None, present: Collection[int], *, has_open_slots: bool
    ) -> bool:
        """Carry out an entry's decision on the data.

        Args:
            present: The islands that are in the run now.
            has_open_slots: Whether a delta in flight may still commit the samples that were read so far.

        Returns:
            Whether the samples of the unmerged progress still belong to this island, as shards always do. If not, the
            caller must discard that progress and call ``reread``.
        """
        if move is not DataMove.SKIP_COMMITTED:
            self.enter(outer, present, healed=move is DataMove.REREAD)
        if move in (DataMove.SKIP_COMMITTED, DataMove.RESUME_PAST_COMMITTED):
            self.catch_up(outer)
        return True

    def note_receipts(self, receipts: Receipts | None) -> None:
        """Take what a hub knows of the island's earlier deltas, before ``move``."""

    def require_samples(self) -> None:
        """Raise UserError if the island has nothing to read, and no slot will change that."""
        if self.idle and not self.reassigns:
            raise UserError(
                f"data.sources: island {self._island} has nothing to read: with semi_sync.fragments above 1 or "
                "an overlap, shard k of a source stays with island k modulo semi_sync.num_islands "
                f"({self.founders}); stop all islands and start them with the actual island count, add shards "
                'to this island\'s data.sources.present, or set data.assignment = "elastic" on all of them'
            )

    def enter(self, outer: OuterState | None, present: Collection[int], *, healed: bool) -> None:
        """Take up the island's shards: as in ``DataMove.REREAD`` if ``healed``, and otherwise as in ``CONTINUE``."""
        self.redistributed = False
        if healed and self._ledger is not None:
            self._ledger.drop(HEALED.format(self._island))
        if outer is not None:
            self.moved_to(outer)
        if healed or not self._kept or self.idle:
            self._assign(outer, present)
        elif self._feed is not None:
            self.idle = not self._feed.positions()
            self.stepped(outer)
        self._kept = True

    def roll_back(self, rollbacks: Sequence[Rollback]) -> None:
        """Record rollbacks, before ``move``. The samples of the discarded history count as unread."""
        self._lost = False
        if self._ledger is not None:
            for rollback in rollbacks:
                self._ledger.roll_back(rollback)

    def forget_skipped(self) -> None:
        """Read the skipped samples again, because a rollback has discarded the steps that skipped them."""
        self._skipped = {}

    def redistribute(self) -> None:
        self.redistributed = True

    def catch_up(self, outer: OuterState | None) -> None:
        """After a heal with permanent shards, skip the samples that an earlier incarnation consumed."""
        self.redistributed = False
        if self._feed is None:
            return
        if outer is not None:
            self.moved_to(outer)  # the only record of a slot that every island received by healing
        mine = self._feed.positions()
        settled = outer.positions if outer else {}
        positions = self._group.broadcast(
            {name: max(end, settled.get(name, 0)) for name, end in mine.items()}
        )
        if positions != mine:
            self._feed.assign(positions)
        self.stepped(outer)

    def positions(self) -> dict[str, int]:
        """Return the read positions; none if they are untracked or were not restored."""
        return {} if self._feed is None or self._lost else self._feed.positions()

    def seek(self, outer: OuterState | None, kept: Mapping[str, int], cause: str = "") -> None:
        """With permanent shards, continue after the samples that are committed, skipped, or before ``kept``.

        Later ones are read again, because their updates were discarded for ``cause``.
        """
        if self._feed is None:
            return
        if cause and self._ledger is not None:
            self._ledger.drop(cause)
        ends = furthest(outer.positions if outer else {}, self._skipped, kept)
        positions = {name: ends.get(name, 0) for name in self._feed.positions()}
        self._feed.assign(self._group.broadcast(positions))
        self.stepped(outer)

    def _assign(self, outer: OuterState | None, present: Collection[int]) -> None:
        """Compute the island's share from the outer state, and read it from the committed positions on."""
        if self._feed is None:
            return
        positions: dict[str, int] | None = None
        self._skipped = {}
        if outer is not None:
            holds = self._feed.holds()
            if self.founders is None:
                share = share_of(self._island, holds, outer.members, outer.turn, present)
            else:
                share = lasting_share(self._island, holds, self.founders)
            # If the checkpoint has no positions, its weights may hold any sample that the ledger has seen.
            ever = self._ledger.reached() if self._lost and self._ledger else {}
            positions = {name: max(outer.positions.get(name, 0), ever.get(name, 0)) for name in share.streams}
            self.guest = share.guest
            logger.debug("island %d reads %s", self._island, positions)
        self._lost = False
        positions = self._group.broadcast(positions)
        self._feed.assign(positions)
        self.idle = not positions

    # ---- leases ----------------------------------------------------------------------------------------------------

    def is_valid(self, outer: OuterState) -> bool:
        """Return whether the uncommitted samples can be merged. Gateway only."""
        return True

    def is_secure(self, outer: OuterState) -> bool:
        """Return whether no pending slot can give the uncommitted samples to another island. Gateway only."""
        return True

    def may_send_ahead(self, outer: OuterState | None) -> bool:
        """Return, on all ranks, whether the island may send a delta while its earlier slots are pending."""
        return True

    def follow(self, outer: OuterState | None) -> bool:
        """Continue reading under the outer state's leases. Return False, and change nothing, unless ``is_valid``."""
        return True

    def choose_spans(self, outer: OuterState) -> Spans | None:
        """Return the spans that ``follow`` would read, for a caller that broadcasts them itself. Gateway only."""
        return None

    def read_spans(self, outer: OuterState | None, spans: Spans | None) -> None:
        """Read the result of ``choose_spans`` on this rank. None changes nothing."""

    def restart(self, outer: OuterState | None, in_flight: Mapping[str, int], cause: str) -> None:
        """Read again what was discarded for ``cause``. ``in_flight`` has the positions of deltas that may be merged."""
        self.seek(outer, in_flight, cause)

    def reread(self, outer: OuterState | None, cause: str, *, has_open_slots: bool) -> None:
        """Like ``restart``. An open slot may merge any sample that was read so far, so none is repeated then."""
        self.restart(outer, self.positions() if has_open_slots else {}, cause)

    # ---- between slots ---------------------------------------------------------------------------------------------

    def header(
        self, outer: OuterState, fragment: int = 0, steps: int = 0, interval: int = 0
    ) -> dict[str, Any]:
        """Return the data fields of the header for a fragment's delta of ``steps`` steps. ``interval`` is the island's H."""
        if self._feed is None:
            return {"positions": {}, "skipped": {}, "holds": {}, "guest": False}
        positions = {name: end for name, (_, end) in self._read(outer).items()}
        return {
            "positions": positions,
            "skipped": {name: end for name, end in self._skipped.items() if name in positions},
            "holds": self._feed.holds(),
            "guest": self.guest,
        }

    def _read(self, outer: OuterState) -> dict[str, tuple[int, int]]:
        """Return the range of uncommitted samples in each stream."""
        assert self._feed is not None
        return ranges(outer.positions, self._feed.positions())

    def before_step(self, outer: OuterState | None, step: int) -> None:
        """Prepare the samples of the island's inner step of this number, from 1. Collective."""

    def stepped(self, outer: OuterState | None) -> None:
        """Record the samples of an inner step, so that the record survives a crash."""
        if self._ledger is not None and self._feed is not None and outer is not None:
            self._ledger.read(self._read(outer))

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Apply amended mixture weights."""
        if self._feed is not None and weights != self._weights:
            self._feed.weigh(weights)
            self._weights = weights

    def sources(self) -> list[str]:
        """Return the source names in configuration order."""
        return [] if self._feed is None else list(self._feed.describe()["sources"])

    def discard(self, outer: OuterState | None) -> None:
        """Skip the samples read since the last committed slot, because they led to non-finite or rejected weights."""
        if self._feed is not None and outer is not None:
            self._skipped = {name: end for name, (_, end) in self._read(outer).items()}

    def record_guard_exit(self) -> None:
        """Record in the ledger why the uncommitted samples are lost, before the guard ends the job."""
        if self._ledger is not None:
            self._ledger.drop(
                f"island {self._island} exited after the guard rejected its progress; a restart resumes reading "
                "at its last checkpoint or earlier"
            )

    def skip(self, positions: Mapping[str, int]) -> None:
        """Report the uncommitted samples before ``positions`` as lost in the following headers. Gateway only."""
        self._skipped |= {name: max(end, self._skipped.get(name, 0)) for name, end in positions.items()}

    def moved_to(self, outer: OuterState) -> None:
        """Record in the ledger that the island has loaded this state. Gateway only."""
        if self._ledger is not None:
            self._ledger.head(outer.lineage, outer.slot, outer.tokens_total, outer.positions)

    # ---- slots -----------------------------------------------------------------------------------------------------

    def committed(
        self,
        parent: str,
        positions: Mapping[str, int],
        after: OuterState,
        outcome: Outcome,
        skip_cause: str = "",
    ) -> None:
        """Record a committed slot on the gateway. ``parent`` and ``positions`` are from before the commit."""
        if self._ledger is None:
            return
        if self._island in outcome.contested:
            self._ledger.drop(f"island {self._island} read streams that another island had read")
            logger.warning(
                "slot %d excluded this island's update: another island had read the same samples",
                outcome.slot,
            )
        skipped = {i: ranges(positions, ends) for i, ends in outcome.skipped.items()}
        # In each stream, the merged samples begin where the skipped ones end.
        used = {**positions, **{name: end for each in skipped.values() for name, (_, end) in each.items()}}
        self._ledger.commit(
            slot=outcome.slot,
            parent=parent,
            lineage=after.lineage,
            tokens_total=after.tokens_total,
            consumed={i: ranges(used, ends) for i, ends in outcome.positions.items()},
            skipped=skipped,
            members=outcome.members,
            skip_cause=skip_cause,
            mixture=mixture_at(after.amendments, outcome.slot),
        )

    def after_slot(self, outer: OuterState | None, outcome: Outcome, *, discarded: bool) -> bool:
        """Follow a slot's outcome, and return the same as ``move``.

        ``discarded`` means that the island drops non-finite or rejected weights in this slot.
        """
        if self.reassigns:
            self._skip_if_failed(outer, outcome, discarded=discarded)
            self.settle(outer, outcome)
        return True

    def _skip_if_failed(self, outer: OuterState | None, outcome: Outcome, *, discarded: bool) -> None:
        # A committed slot records the samples of an unusable delta as skipped. After a failed one, a later header must.
        if discarded and outcome.status == "failed":
            self.discard(outer)

    def settle(self, outer: OuterState | None, outcome: Outcome) -> None:
        """Reassign shards after a commit, or after a failed slot if the island has no data."""
        if outcome.status == "committed" or (outcome.status == "failed" and self.idle):
            self._assign(outer, outcome.present)

    # ---- checkpoints -----------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return {"guest": self.guest, "skipped": self._skipped}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``. The feed restores its positions from the trainer's state."""
        self.guest = bool(state["guest"])
        self._skipped = {str(name): int(end) for name, end in state["skipped"].items()}
        self._lost = self._feed is not None and not self._feed.placed
        self._kept = not self._lost

    def compare_founders(self, stored: int | None) -> None:
        """Redistribute permanent shards that a checkpoint assigned among another number of islands."""
        self.redistributed = self._feed is not None and not self.reassigns and stored != self.founders
