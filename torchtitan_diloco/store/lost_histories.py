"""Tell which of an island's checkpoints and milestones belong to a history that has lost against one with more tokens.

Commands use this module, so it does not import torch.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.outer.history.lineage import Fork, loses_to
from torchtitan_diloco.outer.history.rollback import combined_lineage
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import write_whole

State = Mapping[str, Any]
"""The result of ``OuterState.describe``."""


@dataclass(frozen=True, slots=True)
class KnownHistory:
    """What an island knows of the run's history.

    Attributes:
        newest: The state of its newest checkpoint.
        fork_slot: If that state has itself lost, the first slot that the run's history does not share.
    """

    newest: State | None = None
    fork_slot: int | None = None

    @classmethod
    def of(cls, island_folder: Path, newest: State | None) -> "KnownHistory":
        """Add the island's ``lost.json``, unless the island has trained or loaded another state since it was written."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            lost = json.loads(IslandPaths(island_folder).lost.read_bytes())
            if newest is not None and lost["lineage"] == _lineage(newest):
                return cls(newest, int(lost["slot"]))
        return cls(newest)

    def has_lost(self, state: State) -> bool:
        """Return whether the state of one of the island's checkpoints or milestones is not part of the run."""
        if self.fork_slot is not None and state["slot"] > self.fork_slot:
            return True
        return self.newest is not None and loses_to(state, self.newest)


def record_loss(island_folder: Path, state: State, fork: Fork) -> None:
    """Record that the run has ended without the commits that ``state`` has after ``fork``. Raises OSError."""
    text = json.dumps({"lineage": _lineage(state), "slot": fork.slot})
    write_whole(IslandPaths(island_folder).lost, [text.encode()])


def _lineage(state: State) -> str:
    return combined_lineage(entry["lineage"] for entry in state["fragments"])
