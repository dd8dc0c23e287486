"""The files that the Slurm jobs of earlier releases have left."""

from contextlib import suppress
from pathlib import Path


def protect_copies(logs: Path) -> None:
    """Make the copies of the run's file private that the jobs of releases up to 0.9.0 have left."""
    for file in logs.glob("[0-9]*.toml"):
        with suppress(OSError):  # it may belong to a colleague who has submitted before
            file.chmod(0o600)
