"""The island's share of the data: it changes at committed slots, on all ranks at the same inner step; and the ledger.

See ``outer.shares`` for who reads what. All calls are made on all ranks together; outer state and ledger are the gateway's.
"""

import logging
from collections.abc import Collection, Mapping
from typing import Any, Protocol

from torchtitan_diloco.data.ledger import Ledger, ranges
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.outer.data_assignment import lasting_share, share_of
from torchtitan_diloco.outer.state import OuterState

logger = logging.getLogger(__name__)


class SampleFeed(Protocol):
    """A data loader that reads streams it is assigned, ``data.loader.CorpusDataLoader`` for example.

    placed: whether a saved state has said where to go on.
    """

    placed: bool

    def holds(self) -> dict[str, str]:
        """The shards this island may read, by source."""
        ...

    def positions(self) -> dict[str, int]:
        """How far each stream is that it reads."""
        ...

    def assign(self, positions: Mapping[str, int]) -> None:
        """Read these streams, from these positions on."""
        ...

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Mix the sources by these weights from now on; those that are not named have the weight of the settings."""
        ...

    def describe(self) -> dict[str, Any]:
        """Seed and sources, for the ledger."""
        ...


class DataAssignment:
    """feed: None for a loader without an account of its samples. ledger: on the gateway, where one is kept.

    founders: of a run whose shards stay with the islands that found it, how many these are; None where shards change hands.
    """

    def __init__(
        self,
        feed: SampleFeed | None,
        ledger: Ledger | None,
        group: IslandGroup,
        island: int,
        founders: int | None = None,
    ) -> None:
        self._feed, self._ledger, self._group, self._island = feed, ledger, group, island
        self._founders = founders
        self.guest = False
        self.idle = False
        """There is nothing for this island to read before the next committed slot."""
        self._skipped: dict[str, int] = {}  # up to where streams led to weights that were thrown away
        self._lost = False  # the checkpoint did not say where it was in the data: nothing is read twice, then
        self._weights: Mapping[str, float] = {}  # that the run has changed
        self._kept = False  # the island's weights stand on this share: it was restored, or read from
        if ledger is not None and feed is not None:
            ledger.begin(feed.describe(), feed.holds())

    # ---- entering --------------------------------------------------------------------------------------------------

    def enter(self, outer: OuterState | None, present: Collection[int], *, healed: bool) -> None:
        """The island is a member of the run, or has looked again where that stands. healed: its state is another island's.

        Where it is not (the slots it had missed had failed), its weights keep what they were trained on, and the share stays.
        """
        if healed and self._ledger is not None:
            self._ledger.drop(f"island {self._island} took the state of another")
        if self._ledger is not None and outer is not None:
            self._ledger.head(outer.lineage, outer.slot, outer.tokens_total, outer.positions)
        if healed or not self._kept or self.idle:
            self._assign(outer, present)
        elif self._feed is not None:
            self.idle = not self._feed.positions()
            self.stepped(outer)
        self._kept = True

    def catch_up(self, outer: OuterState | None) -> None:
        """It has taken newer fragments, and its shards stay: what an earlier start of it had read is not read again."""
        if self._feed is None:
            return
        mine = self._feed.positions()
        settled = outer.positions if outer else {}
        positions = self._group.broadcast(
            {name: max(end, settled.get(name, 0)) for name, end in mine.items()}
        )
        if positions != mine:
            self._feed.assign(positions)

    def _assign(self, outer: OuterState | None, present: Collection[int]) -> None:
        if self._feed is None:
            return
        positions: dict[str, int] | None = None
        self._skipped = {}
        if outer is not None:
            holds = self._feed.holds()
            if self._founders is None:
                share = share_of(self._island, holds, outer.members, outer.turn, present)
            else:
                share = lasting_share(self._island, holds, self._founders)
            ever = self._ledger.reached() if self._lost and self._ledger else {}
            positions = {name: max(outer.positions.get(name, 0), ever.get(name, 0)) for name in share.streams}
            self.guest = share.guest
            logger.debug("island %d reads %s", self._island, positions)
        self._lost = False
        positions = self._group.broadcast(positions)
        self._feed.assign(positions)
        self.idle = not positions

    # ---- between slots ---------------------------------------------------------------------------------------------

    def header(self, outer: OuterState) -> dict[str, Any]:
        """What a header says of the data."""
        if self._feed is None:
            return {"positions": {}, "skipped": {}, "holds": {}, "guest": False}
        return {
            "positions": {name: end for name, (_, end) in self._read(outer).items()},
            "skipped": self._skipped,
            "holds": self._feed.holds(),
            "guest": self.guest,
        }

    def _read(self, outer: OuterState) -> dict[str, tuple[int, int]]:
        assert self._feed is not None
        return ranges(outer.positions, self._feed.positions())

    def stepped(self, outer: OuterState | None) -> None:
        """An inner step is done: what it was trained on survives a crash of this process."""
        if self._ledger is not None and self._feed is not None and outer is not None:
            self._ledger.read(self._read(outer))

    def weigh(self, weights: Mapping[str, float]) -> None:
        """The run mixes these sources by other weights than its islands' files say."""
        if self._feed is not None and weights != self._weights:
            self._feed.weigh(weights)
            self._weights = weights

    def sources(self) -> list[str]:
        """By name, in the order of the settings."""
        return [] if self._feed is None else list(self._feed.describe()["sources"])

    def discard(self, outer: OuterState | None) -> None:
        """The weights since the last committed slot are not finite and thrown away; the next samples are others."""
        if self._feed is not None and outer is not None:
            self._skipped = {name: end for name, (_, end) in self._read(outer).items()}

    # ---- slots -----------------------------------------------------------------------------------------------------

    def committed(
        self, parent: str, positions: Mapping[str, int], after: OuterState, outcome: Outcome
    ) -> None:
        """On the gateway: write down a committed slot. parent, positions: before it. after: the outer state."""
        if self._ledger is None:
            return
        if self._island in outcome.contested:
            self._ledger.drop(f"island {self._island} read streams that another island had read")
            logger.warning(
                "slot %d went on without what this island has learnt since the last: it had read what another had",
                outcome.slot,
            )
        self._ledger.commit(
            slot=outcome.slot,
            parent=parent,
            lineage=after.lineage,
            tokens_total=after.tokens_total,
            consumed={
                i: ranges({**positions, **outcome.skipped.get(i, {})}, ends)
                for i, ends in outcome.positions.items()
            },
            skipped={i: ranges(positions, ends) for i, ends in outcome.skipped.items()},
            members=outcome.members,
        )

    def settle(self, outer: OuterState | None, outcome: Outcome) -> None:
        """The slot has ended: shards change hands after a commit; after a failure an idle island looks again for some."""
        if outcome.status == "committed" or (outcome.status == "failed" and self.idle):
            self._assign(outer, outcome.present)

    # ---- checkpoints -----------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return {"guest": self.guest, "skipped": self._skipped}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Take back what ``state`` gave; the feed has its positions from the trainer's own state."""
        self.guest = bool(state["guest"])
        self._skipped = {str(name): int(end) for name, end in state["skipped"].items()}
        self._lost = self._feed is not None and not self._feed.placed
        self._kept = not self._lost
