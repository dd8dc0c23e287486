"""Find files and folders."""

import os
import re
from pathlib import Path


def cache_folder() -> Path:
    """Return the folder for the user's caches. Raises RuntimeError if the user has no home folder."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "torchtitan_diloco"


def config_folder() -> Path:
    """Return the folder of the user's site profiles and tokens."""
    return Path(os.path.expanduser(os.environ.get("XDG_CONFIG_HOME") or "~/.config"), "torchtitan-diloco")


def files_below(folder: Path) -> list[Path]:
    """List the files in a folder and its subfolders, sorted."""
    return sorted(path for path in folder.rglob("*") if path.is_file())


def nearest_there(path: Path) -> Path:
    """The path itself, or the closest folder above it that exists."""
    return next(place for place in (path.absolute(), *path.absolute().parents) if place.exists())


def is_pattern(given: str | Path) -> bool:
    """Return whether a path has wildcards, and is not the name of an existing file or folder."""
    return bool(re.search(r"[*?[]", str(given))) and not os.path.exists(given)
