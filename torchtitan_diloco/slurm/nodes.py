"""Record faulty nodes, one file each, for later jobs to exclude. Delete a node's file to use the node again."""

import re
import time
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.store.folder import DumpPaths

DAYS = 7
"""Days until an excluded node is tried again, since sites repair nodes."""
MOST = 16
"""Maximum number of excluded nodes, so that a small cluster does not run out."""
_NODE_NAME = re.compile(r"\w[\w.,\[\]-]*", re.ASCII)


def folder_of(config: RunConfig) -> Path:
    """Return the folder of faulty nodes, shared by all runs in the dump folder."""
    return DumpPaths(config.job.dump_folder).bad_nodes


def note(folder: Path, node: str, why: str) -> None:
    """Record a faulty node. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / node).write_text(f"{why}\n")


def left_out(folder: Path, now: float | None = None) -> list[str]:
    """Return the nodes to exclude, most recent first. ``now`` is in epoch seconds."""
    now = time.time() if now is None else now
    files = folder.iterdir() if folder.is_dir() else ()
    # The names go into job scripts, and the folder may hold other files.
    ages = {file.name: now - file.stat().st_mtime for file in files if _NODE_NAME.fullmatch(file.name)}
    return sorted((name for name in ages if ages[name] < DAYS * 86400), key=lambda name: ages[name])[:MOST]
