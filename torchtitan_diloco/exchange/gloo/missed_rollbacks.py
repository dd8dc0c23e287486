"""Find the snapshot from which a joining island could repeat a rollback that it has missed, and request that rollback."""

from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.errors import Resumable, unwritable
from torchtitan_diloco.outer.history.lineage import tokens_of, turn_of
from torchtitan_diloco.outer.history.rollback import Rollback, repeated, since
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.rollbacks import Snapshot, fallbacks, write_request


class MissedRollbacks:
    """Used by the thread that joins. It reads the disk only when it hears of another rollback.

    Attributes:
        rollbacks: Those that the island's state lacks, oldest first.
    """

    def __init__(self, island_folder: Path | None, checkpoints: Path | None) -> None:
        self._island = island_folder
        self._checkpoints = checkpoints
        self.rollbacks: tuple[Rollback, ...] = ()
        self._snapshots: list[Snapshot] = []
        self._surviving: Snapshot | None = None

    def update(self, known: Sequence[Rollback], state: OuterState) -> None:
        """Compare the run's rollbacks with the island's state."""
        missed = since(known, state.generation)
        if missed == self.rollbacks:
            return
        self.rollbacks = missed
        found = fallbacks(self._island, self._checkpoints) if self._island and self._checkpoints else []
        self._snapshots = [
            one for one in found if turn_of(one.outer) and not one.is_discarded_by(state.rollbacks)
        ]
        surviving = [one for one in self._snapshots if not one.is_discarded_by(missed)]
        self._surviving = surviving[-1] if surviving else None

    @property
    def fallback(self) -> int | None:
        """See ``Mark.fallback``. None if no rollback is missed."""
        if not self.rollbacks:
            return None
        return tokens_of(self._surviving.outer) if self._surviving else 0

    @property
    def has_target(self) -> bool:
        return self._surviving is not None and any(
            each.slot == self._surviving.outer["slot"] for each in self.rollbacks
        )

    @property
    def has_snapshot(self) -> bool:
        return bool(self._snapshots)

    def request(self, state: OuterState) -> None:
        """Request a return to the longest surviving snapshot, or else to the least discarded one. Raises Resumable."""
        assert self._island is not None
        target = self._surviving or self._snapshots[0]
        ends = [run_positions(state.describe())] if any(each.skips_data for each in self.rollbacks) else []
        run = RunPaths.of_island(self._island).path
        try:
            write_request(run, target, repeated(self.rollbacks[-1], target.outer, target.step, ends))
        except OSError as error:
            raise Resumable(str(unwritable(run, error))) from None
