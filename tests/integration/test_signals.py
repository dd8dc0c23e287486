"""An island that is signalled at any time exits with a resumable checkpoint."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.seeds import SEED, replayed_by
from tests.helpers.tiers import sweep

REPO = Path(__file__).parents[2]


@pytest.mark.real_processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [6, *sweep(50)])
@replayed_by(f"DILOCO_SEED={SEED}")
def test_a_signal_at_any_time_leaves_a_resumable_checkpoint(count: int, tmp_path: Path) -> None:
    """Half of the islands receive the signal twice, 10 ms apart."""
    words = [sys.executable, "-W", "ignore", "-m", "tests.helpers.random_signals", str(count), str(SEED)]
    done = subprocess.run(
        [*words, str(tmp_path / "islands")],
        cwd=REPO,
        capture_output=True,
        text=True,
        timeout=850,
        check=False,
    )
    stopped = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(stopped) == count, done.stderr[-3000:]
    for island in stopped:
        assert island["codes"] == [0, 0] and island["state"] == "resume", island
        assert island["saved"] is not None and island["saved"] == island["drained_at"] > 0, island
        assert island["steps"] == [island["saved"] + 1, island["saved"] + 2], island
