"""TorchTitan's own entry point trains islands with the safeguards of ours."""

import json
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import psutil
import pytest
from safetensors.torch import load_file

from harness.real_run import HandStarted, offline
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.helpers.own_config import write_project
from tests.helpers.timeouts import HANG_S


class UnderTorchTitan(HandStarted):
    def target(self, config, name, arguments):
        return ["-m", "torchtitan.train", "--module", "own_configs", "--config", "small_diloco"]


@pytest.fixture
def start(tmp_path, corpus, monkeypatch):
    """Return a function that starts an island from the user's module."""
    file = write_project(tmp_path, corpus)
    started = []
    with ExitStack() as stack:

        def start(settings, ranks=1):
            monkeypatch.setenv("SETTINGS", json.dumps(settings))
            started.append(UnderTorchTitan(tmp_path, file, str(len(started)), ranks=ranks))
            stack.callback(started[-1].stop)
            return started[-1]

        yield start


def torchtitan_train(folder, *flags: str) -> subprocess.CompletedProcess:
    words = ["-m", "torch.distributed.run", "--nproc_per_node", "1", "--standalone", "-m", "torchtitan.train"]
    return subprocess.run(
        [sys.executable, "-W", "ignore", *words, "--module", "torchtitan_diloco", *flags],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=150,
    )


@pytest.mark.titan03
@pytest.mark.real_processes
@pytest.mark.timeout(200)
def test_torchtitans_entry_point_trains_the_quickstart_with_its_own_flags(tmp_path):
    flags = {
        "--config": "quickstart",
        "--training.steps": "6",
        "--training.local_batch_size": "1",
        "--lr_scheduler.warmup_steps": "2",
        "--metrics.log_freq": "1",
        "--semi_sync.sync_every": "3",
        "--semi_sync.num_islands": "1",
        "--transport.kind": "memory",
    }
    done = torchtitan_train(tmp_path, *[word for flag in flags.items() for word in flag])
    assert done.returncode == 0, done.stderr[-3000:]
    folder = tmp_path / "outputs" / "quickstart" / "island-0"
    assert json.loads((folder / "state.json").read_text())["state"] == "done"
    events = [json.loads(line) for line in (folder / "events.jsonl").read_text().splitlines()]
    assert {event["island"] for event in events} == {0}
    assert [e["step"] for e in events if e["event"] == "inner"] == [1, 2, 3, 4, 5, 6]
    assert [(e["step"], e["committed"]) for e in events if e["event"] == "round"] == [(3, True), (6, True)]


@pytest.mark.real_processes
@pytest.mark.timeout(900)
def test_two_islands_of_a_users_function_stop_resume_and_exit_cleanly(start, tmp_path):
    with LighthouseProcess(tmp_path, **PATIENT) as lighthouse:
        settings = [{"island.id": str(number), "lighthouse.address": lighthouse.address} for number in (0, 1)]
        islands = [start(own | {"debug.pace_step_seconds": 0.5}) for own in settings]
        run = islands[0]
        run.until(lambda: run.step(0) > 5, HANG_S)
        (run.island(0) / "dump").touch()
        stacks = run.island(0) / "logs/stacks-rank-0.txt"
        run.until(lambda: stacks.exists() and "MainThread" in stacks.read_text())
        assert all(f"thread {name}" in stacks.read_text() for name in ("watchdog", "lease", "disk"))
        for island in islands:
            (rank,) = psutil.Process(island.process.pid).children()
            rank.send_signal(signal.SIGUSR1)
        assert [island.end(HANG_S) for island in islands] == [0, 0], run.output
        assert [run.state(number)["state"] for number in (0, 1)] == ["resume", "resume"]
        # Both entry points train the same run.
        flags = [f"--{key}={value}" for key, value in settings[1].items()]
        islands = [
            start(settings[0], ranks=2),
            HandStarted(tmp_path, tmp_path / "trial.toml", "--job.base=own_configs:small", *flags),
        ]
        for island in islands:
            assert island.end(HANG_S) == 0, island.output[-4000:]
    for number in (0, 1):
        steps = run.events(number, "inner")
        assert [event["step"] for event in steps] == list(range(1, 61))
        assert steps[-1]["loss"] < steps[0]["loss"] - 1
        assert run.state(number)["state"] == "done" and not (run.island(number) / "lease.json").exists()
    assert max(run.common_digests()) == max(run.digests(0)) == max(run.digests(1))
    assert run.events(0, "round")[-1]["participants"] == [0, 1]
    export = [
        sys.executable,
        "-m",
        "torchtitan_diloco",
        "export",
        str(run.path),
        "--output=model",
        "--format=safetensors",
    ]
    subprocess.run(export, cwd=tmp_path, env=offline(), check=True, timeout=HANG_S)
    (weights,) = (tmp_path / "model").glob("*.safetensors")
    assert {name.split("layers.")[1][0] for name in load_file(weights) if "layers." in name} == {"0"}


ALONE = {"semi_sync.num_islands": 1, "transport.kind": "memory"}


@pytest.mark.timeout(400)
def test_a_second_start_of_an_island_is_refused_and_leaves_its_state(start):
    first = start(ALONE | {"training.steps": 10**6, "debug.pace_step_seconds": 0.5})
    first.until(lambda: first.step(0), HANG_S)
    second = start(ALONE)
    assert second.end(HANG_S) != 0 and "error: island.id: island 0 in" in second.output
    assert first.state(0)["state"] == "running" and len(first.incarnations(0)) == 1


@pytest.mark.timeout(400)
def test_the_island_stops_for_the_end_of_its_job(start):
    soon = {"walltime.end": int(time.time()) + 3600, "walltime.margin_s": 3590, "training.steps": 10**6}
    island = start(ALONE | soon)
    assert island.end(HANG_S) == 0, island.output[-4000:]
    assert island.state(0)["state"] == "resume" and "walltime" in island.state(0)["reason"]


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "wrong, state, phase",
    [
        ({"data.sources": [{"path": "nowhere"}]}, "fatal", "access"),
        ({"lighthouse.address": ""}, "fatal", ""),
    ],
)
def test_an_error_is_one_line_and_reaches_the_islands_state(start, wrong, state, phase):
    island = start({"island.id": 1} | wrong)
    assert island.end(HANG_S) != 0
    found = island.state(1)
    assert (found["state"], found["phase"]) == (state, phase) and next(iter(wrong)) in found["reason"]
    assert f"error: {found['reason']}\n" in island.output and "config_registry.py" not in island.output
