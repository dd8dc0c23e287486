"""When a non-gateway rank freezes, the other islands continue and its island later recovers."""

import itertools
import signal
import time
from pathlib import Path

import psutil
import pytest

from harness.real_run import local_run, write_config

HEARTBEAT_S, PACE_S, FROZEN_S = 3.0, 0.2, 20.0
SLACK_S = 4.0  # the same as for a crash; nine processes share two cores


def rank_of(process: psutil.Process) -> int:
    return int(process.environ()["RANK"])


@pytest.mark.timed
@pytest.mark.parametrize("kind, fragments", [("gloo", 2), ("hub", 1)])
def test_other_islands_do_not_wait_for_a_frozen_rank(
    kind: str, fragments: int, tmp_path: Path, corpus: Path
) -> None:
    arguments = (
        *("--islands", "2", "--ranks", "1,2", "--transport.kind", kind, "--training.steps", "100000"),
        *("--semi_sync.fragments", str(fragments)),
        *("--debug.pace_step_seconds", str(PACE_S), "--hub.heartbeat_timeout_s", str(HEARTBEAT_S)),
    )
    with local_run(tmp_path, write_config(tmp_path, corpus), *arguments) as run:
        run.until_step(12)
        (victim,) = [trainer for trainer in run.trainers(1) if rank_of(trainer) == 1]
        victim.suspend()
        frozen = time.time()
        time.sleep(FROZEN_S)
        victim.resume()
        thawed = time.time()
        back = lambda: [e for e in run.events(0, "round") if e["t"] > thawed and e["participants"] == [0, 1]]
        run.until(lambda: len(back()) >= 2)
        run.signal(signal.SIGINT)
        assert run.end() == 75
    times = [event["t"] for event in run.events(0, "inner") if frozen - 2 < event["t"]]
    assert max(later - earlier for earlier, later in itertools.pairwise(times)) < HEARTBEAT_S + SLACK_S
    assert len(run.incarnations(1)) == 1, "it was not restarted"
    assert run.common_digests()
