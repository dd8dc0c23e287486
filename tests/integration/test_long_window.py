"""An island is killed early in a long window and restarts within it. Its peer does not wait while it repeats steps."""

import itertools
import signal
import time
from pathlib import Path

import pytest

from harness.real_run import local_run, write_config

SYNC_EVERY, PACE_S = 150, 0.2
LONGEST_S = 10.0
"""Allows 5 s of waiting plus one step; eight processes share two cores. Waiting for the repeated steps takes 15 to 25 s."""


@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gloo", "hub"])
def test_the_other_island_hardly_waits(kind: str, tmp_path: Path, corpus: Path) -> None:
    settings = {
        "transport.kind": kind,
        "semi_sync.sync_every": SYNC_EVERY,
        "checkpoint.interval": SYNC_EVERY,
        "debug.pace_step_seconds": PACE_S,
        "training.steps": 100000,
    }
    arguments = [word for key, value in settings.items() for word in (f"--{key}", str(value))]
    with local_run(tmp_path, write_config(tmp_path, corpus), *arguments) as run:
        run.until_step(SYNC_EVERY + 5)
        killed = time.time()
        for victim in run.trainers(1):
            victim.kill()
        run.until(lambda: len(run.events(0, "round")) == 2)
        run.until_step(2 * SYNC_EVERY + 5)
        back = run.incarnations(1)[1]
        run.signal(signal.SIGINT)
        assert run.end() == 75
    steps = [event["step"] for event in back if event["event"] == "inner"]
    times = [event["t"] for event in run.events(0, "inner") if event["t"] > killed - 2]
    assert steps[0] == SYNC_EVERY + 1 and not any(event["event"] == "heal" for event in back)
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) < LONGEST_S
    assert run.events(0, "round")[1]["participants"] == [0, 1]  # with its partial window
