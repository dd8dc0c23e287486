"""Small file systems that can be filled or made read-only, and deletion of folders that are in use."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest


def delete(folder: Path) -> None:
    """Delete a folder atomically, even with concurrent writers."""
    shutil.rmtree(folder.rename(folder.with_name(f"{folder.name}-deleted")))


@contextmanager
def small_disk(path: Path, size: int) -> Iterator[Path]:
    """Create ``path`` and mount a file system of ``size`` bytes there. Skip the test without the privilege to mount."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("a full disk is made with a small tmpfs, which takes root and mount")
    path.mkdir(parents=True)
    command = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(path)]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode:
        pytest.skip(
            f"a full disk is made with a small tmpfs, which this machine refuses: {mounted.stderr.strip()}"
        )
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)  # a test that fails may leave files open


def fill(path: Path) -> None:
    """Write a file at ``path`` that uses all free space."""
    with open(path, "wb", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


def make(path: Path, mode: str) -> None:
    """Remount with ``mode``, either "ro" or "rw"."""
    subprocess.run(["mount", "-o", f"remount,{mode}", str(path)], check=True)
