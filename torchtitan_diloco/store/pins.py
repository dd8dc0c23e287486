"""Pin a checkpoint or milestone with hard links, which outlive its pruning and take no space until then."""

import filecmp
import hashlib
import os
import shutil
from pathlib import Path

from torchtitan_diloco.store.folder import UNFINISHED, IslandPaths, StepPaths
from torchtitan_diloco.store.milestones import link_or_copy
from torchtitan_diloco.util.files import sync


def pin(source: Path, target: Path) -> None:
    """Make the folder ``target``, which appears once it has all files of ``source``. Raises OSError."""
    unfinished = target.with_name(f"{UNFINISHED}{target.name}")
    shutil.rmtree(unfinished, ignore_errors=True)
    try:
        shutil.copytree(source, unfinished, copy_function=lambda old, new: link_or_copy(Path(old), Path(new)))
        # A folder is renamed before it is pruned, so a source that is still there has lost no file meanwhile.
        source.stat()
        shutil.rmtree(target, ignore_errors=True)
        unfinished.rename(target)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    sync(target.parent)


def is_pin_of(pinned: Path, source: Path) -> bool:
    """Return whether both folders list the same files and hashes. A rollback can put another state in the place of one."""
    same, _, _ = filecmp.cmpfiles(
        pinned, source, [StepPaths.commit_marker, StepPaths.manifest], shallow=False
    )
    return bool(same)


def is_stored_state(folder: str | Path) -> bool:
    """Return whether a folder is a checkpoint or milestone of this package, which its run may prune."""
    return os.path.isfile(StepPaths(folder).commit_marker) or os.path.isfile(StepPaths(folder).manifest)


def pin_of(island: Path, origin: str) -> Path:
    """Return the place in an island's folder for the pin of its ``checkpoint.initial_load_path``."""
    name = hashlib.sha256(os.fsencode(os.path.abspath(origin))).hexdigest()[:16]
    return IslandPaths(island).origins / name


def release_pins(island: Path) -> None:
    """Delete an island's pins. Call once it has a checkpoint of its own."""
    shutil.rmtree(IslandPaths(island).origins, ignore_errors=True)
