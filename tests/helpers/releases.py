"""The package of an earlier release, from the git history."""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.real_run import offline
from harness.releases import extract


def unpack(commit: str, folder: Path) -> Path:
    """Write the package to ``folder``, and return that folder for ``PYTHONPATH``. Skips the test without the history."""
    try:
        extract(commit, "torchtitan_diloco", folder)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a history that includes {commit}")
    # An installed copy of the package must not take precedence.
    found = subprocess.check_output(
        [sys.executable, "-c", "import torchtitan_diloco; print(torchtitan_diloco.__file__)"],
        cwd=folder.parent,
        env=offline() | {"PYTHONPATH": str(folder)},
        text=True,
    )
    assert found.startswith(str(folder))
    return folder
