"""Keep the hub's stored state when a rollback replaces it."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.hub.storage.tensor_files import TensorFiles
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of
from torchtitan_diloco.store import milestones
from torchtitan_diloco.store.folder import DISCARDED, HubPaths
from torchtitan_diloco.util.files import sync


def keep_state(folder: Path, parts: TensorFiles, generation: int) -> None:
    """Link the stored state into ``discarded/<generation>/``, from which another hub can be started. Raises OSError.

    A worker with a disk of its own keeps its files there, in ``milestones/workers/discarded-<generation>``.
    """
    hub = HubPaths(folder)
    aside = HubPaths(hub.discarded / str(generation))
    if aside.state.exists() or not hub.state.exists():
        return
    aside.path.mkdir(parents=True, exist_ok=True)
    for entry in json.loads(hub.state.read_bytes())["files"].values():
        if (source := hub.parts / entry["file"]).exists():
            milestones.link_or_copy(source, aside.parts / source.name)
            sync(aside.parts)
        else:
            parts.pin(source.name, f"{DISCARDED}-{generation}", source.name)
    shutil.copyfile(hub.journal, aside.journal)
    sync(aside.journal)
    milestones.link_or_copy(hub.state, aside.state)  # last, so that it marks a complete copy
    for path in (aside.path, hub.discarded):
        sync(path)


def discard_milestones(folder: Path, rollbacks: Sequence[Rollback]) -> None:
    """Move aside the hub's milestones that the rollbacks discard. Raises OSError.

    A hub that was restored from a backup learns of earlier rollbacks only now, and keeps the milestones made since.
    """
    kept = HubPaths(folder).milestones
    for rollback in rollbacks:
        newer = [
            each.path
            for each in milestones.milestones(kept)
            if each.outer and generation_of(each.outer) >= rollback.generation
        ]
        milestones.set_aside_after(kept, rollback.step, rollback.slot, spare=newer)
