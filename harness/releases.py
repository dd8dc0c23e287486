"""Source code of earlier commits, for comparisons."""

import io
import subprocess
import tarfile
from pathlib import Path

REPO = Path(__file__).parents[1]


def extract(commit: str, path: str, folder: Path) -> None:
    """Write ``path`` of a commit to ``folder``. Raises CalledProcessError if the checkout lacks the commit."""
    archive = subprocess.check_output(["git", "archive", commit, path], cwd=REPO)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
