"""Let the run carry the position of a loader that cannot seek, as it carries those of shards."""

from collections.abc import Collection, Mapping
from typing import Any

from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.outer.samples.assignment import is_counted
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.assignment import DataAssignment, DataMove
from torchtitan_diloco.semi_sync.data.counted import KEY, CountedBatches


class CountedData(DataAssignment):
    """Reports an island's ``CountedBatches`` in its headers, and moves them past the committed positions at each entry.

    There are no shards to assign, so every ``DataMove`` does the same.
    """

    def __init__(self, setup: Setup, batches: CountedBatches, founders: int | None) -> None:
        super().__init__(None, None, setup.group, setup.island, founders)
        self._batches = batches
        self._has_merged = False

    def note_receipts(self, receipts: Receipts | None) -> None:
        self._has_merged = receipts is not None and any(receipt.merged for receipt in receipts.entries)

    def move(
        self, move: DataMove, outer: OuterState | None, present: Collection[int], *, has_open_slots: bool
    ) -> bool:
        found = outer and (outer.positions, self._has_uncounted_work(outer))
        positions, has_uncounted_work = self._group.broadcast(found)
        self._batches.follow(positions, has_uncounted_work=has_uncounted_work)
        return super().move(move, outer, present, has_open_slots=has_open_slots)

    def _has_uncounted_work(self, outer: OuterState) -> bool:
        """Return whether a release before 1.0 has begun the run, and this island has trained in it."""
        is_recorded = any(str(self._island) in state.last_merges for state in outer.states)
        return bool(outer.turn) and (is_recorded or self._has_merged) and not is_counted(outer.positions)

    def header(
        self, outer: OuterState, fragment: int = 0, steps: int = 0, interval: int = 0
    ) -> dict[str, Any]:
        drawn = self._batches.positions()
        unmerged = {name: end for name, end in drawn.items() if end > outer.positions.get(name, 0)}
        return super().header(outer, fragment, steps, interval) | {"positions": unmerged}

    def state(self) -> dict[str, Any]:
        return super().state() | {KEY: self._batches.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._batches.restore(state.get(KEY))
