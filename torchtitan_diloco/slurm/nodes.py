"""Nodes that a job has found broken: a file for each, which later jobs go by. To take one back, delete its file.

``python -m torchtitan_diloco.slurm.nodes FOLDER`` prints them for ``slurm/island.sbatch``, as sbatch takes them.
"""

import re
import sys
import time
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig

DAYS = 7
"""After which a node is tried again: sites mend them."""
MOST = 16
"""Of the latest: a small cluster would run dry."""
_NODE_NAME = re.compile(r"\w[\w.,\[\]-]*", re.ASCII)


def folder_of(config: RunConfig) -> Path:
    """For all runs with this dump folder."""
    return Path(config.job.dump_folder) / "bad-nodes"


def note(folder: Path, node: str, why: str) -> None:
    """Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / node).write_text(f"{why}\n")


def left_out(folder: Path, now: float | None = None) -> list[str]:
    """Names, the latest first. now: epoch seconds."""
    now = time.time() if now is None else now
    files = folder.iterdir() if folder.is_dir() else ()
    # The names go into job scripts, and the folder may hold other files.
    ages = {file.name: now - file.stat().st_mtime for file in files if _NODE_NAME.fullmatch(file.name)}
    return sorted((name for name in ages if ages[name] < DAYS * 86400), key=lambda name: ages[name])[:MOST]


if __name__ == "__main__":
    sys.stdout.write(",".join(left_out(Path(sys.argv[1]))) + "\n")
