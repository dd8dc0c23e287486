"""Fake site commands for preflight tests."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str, str], None]:
    """Put a command first on PATH that runs these lines of bash."""
    folder = tmp_path / "commands"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")

    def put(name: str, lines: str) -> None:
        file = folder / name
        file.write_text(f"#!/bin/bash\n{lines}\n")
        file.chmod(file.stat().st_mode | stat.S_IXUSR)

    return put
