"""Install the package outside the checkout."""

import shutil
import subprocess
import sys
from pathlib import Path

from harness.real_run import REPO, offline
from tests.helpers.timeouts import HANG_S


def install(folder: Path, origin: str = "wheel") -> Path:
    """Install from a "wheel" or a "git" URL, and return the folder for PYTHONPATH. The command is in its ``bin``."""
    source, wheels, site = (folder / name for name in ("source", "wheels", "site"))
    environment = {**offline(), "PYTHONPATH": str(site), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}

    def call(*command: str | Path) -> None:
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG_S
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]

    # Build from a copy, because setuptools writes into the source tree. The build must resolve the symlinks itself.
    for name in ("torchtitan_diloco", "train_configs", "slurm"):
        shutil.copytree(
            REPO / name, source / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__")
        )
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(REPO / name, source)
    pip = (sys.executable, "-m", "pip")
    alone = ("--no-deps", "--no-index", "--no-build-isolation")
    if origin == "wheel":
        call(*pip, "wheel", *alone, "--wheel-dir", wheels, source)
        (package,) = wheels.iterdir()
    else:
        git = ("git", "-C", source, "-c", "user.name=test", "-c", "user.email=test@example.org")
        for command in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "Test"]):
            call(*git, *command)
        package = f"git+{source.as_uri()}"
    call(*pip, "install", *alone, "--target", site, package)
    shutil.rmtree(source)
    return site
