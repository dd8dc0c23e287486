"""Keep the hub's stored state when a rollback replaces it."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.checkpoint import milestones
from torchtitan_diloco.checkpoint.rollbacks import DISCARDED
from torchtitan_diloco.durable import sync
from torchtitan_diloco.hub.storage.ownership import JOURNAL, STATE
from torchtitan_diloco.hub.storage.tensor_files import TensorFiles
from torchtitan_diloco.outer.rollback import Rollback, generation_of


def keep_state(folder: Path, parts: TensorFiles, generation: int) -> None:
    """Link the stored state into ``discarded/<generation>/``, from which another hub can be started. Raises OSError.

    A worker with a disk of its own keeps its files there, in ``milestones/workers/discarded-<generation>``.
    """
    aside = folder / DISCARDED / str(generation)
    if (aside / STATE).exists() or not (folder / STATE).exists():
        return
    aside.mkdir(parents=True, exist_ok=True)
    for entry in json.loads((folder / STATE).read_bytes())["files"].values():
        if (source := folder / "parts" / entry["file"]).exists():
            milestones.link_or_copy(source, aside / "parts" / source.name)
            sync(aside / "parts")
        else:
            parts.pin(source.name, f"{DISCARDED}-{generation}", source.name)
    shutil.copyfile(folder / JOURNAL, aside / JOURNAL)
    sync(aside / JOURNAL)
    milestones.link_or_copy(folder / STATE, aside / STATE)  # last, so that it marks a complete copy
    for path in (aside, aside.parent):
        sync(path)


def discard_milestones(folder: Path, rollbacks: Sequence[Rollback]) -> None:
    """Move aside the hub's milestones that the rollbacks discard. Raises OSError.

    A hub that was restored from a backup learns of earlier rollbacks only now, and keeps the milestones made since.
    """
    kept = folder / milestones.FOLDER
    for rollback in rollbacks:
        newer = [
            each.path
            for each in milestones.milestones(kept)
            if each.outer and generation_of(each.outer) >= rollback.generation
        ]
        milestones.set_aside_after(kept, rollback.step, rollback.slot, spare=newer)
