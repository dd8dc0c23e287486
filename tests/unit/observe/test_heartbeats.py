"""The monitor of a node finds a rank that has stopped its heartbeats."""

import os
from pathlib import Path

import pytest

from torchtitan_diloco.observe.heartbeats import FOLDER, Monitor, heartbeat


def test_only_a_silent_rank_is_frozen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FOLDER, str(tmp_path))
    monitor, file = Monitor(tmp_path), tmp_path / str(os.getpid())
    polls = lambda count: [found for _ in range(count) for found in monitor.poll()]
    with heartbeat(timeout_s=3) as beat:
        os.utime(file, (1, 1))  # however long the whole job was suspended
        assert polls(4) == []
        beat()
        assert polls(4) == []
        assert polls(9) == [(os.getpid(), 3)]
    with heartbeat(timeout_s=3):
        assert polls(1) == []
    with heartbeat(timeout_s=0):
        assert polls(9) == []
