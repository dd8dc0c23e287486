"""An island that is signalled at any time exits with a resumable checkpoint.

To test fifty islands: DILOCO_STOPS=50 python -m pytest -s -m slow tests/integration/test_signals.py
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.seeds import SEED, replayed_by

REPO = Path(__file__).parents[2]
STOPS = int(os.environ.get("DILOCO_STOPS", "20"))


@pytest.mark.real_processes
@pytest.mark.parametrize(
    "count", [4, pytest.param(STOPS, marks=[pytest.mark.slow, pytest.mark.timeout(900)])]
)
@replayed_by(f"DILOCO_SEED={SEED}")
def test_a_signal_at_any_time_leaves_a_resumable_checkpoint(
    count: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Half of the islands receive the signal twice, 10 ms apart."""
    with capsys.disabled():
        print(f"\n{count} islands from DILOCO_SEED={SEED}")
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
