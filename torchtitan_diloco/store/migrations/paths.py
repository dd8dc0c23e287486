"""Release 0.1 expanded neither ``~`` nor variables, so its runs have folders with names such as ``$SCRATCH``."""

import os
from pathlib import Path

from torchtitan_diloco.store.folder import RunPaths


def exists_literally(path: str, run: Path, *, is_dump_folder: bool, is_in_island: bool) -> bool:
    """Return whether the path of a setting exists as it is written. ``run`` is the run's folder, likewise as written."""
    if is_dump_folder:
        return os.path.isdir(run)
    if is_in_island:
        return os.path.isdir(run) and bool(RunPaths(run).island_files(path))
    return os.path.exists(path)
