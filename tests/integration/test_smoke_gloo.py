"""One real run over gloo with a two-rank island: kill and rejoin, stop and resume, then export."""

import signal
import subprocess
import sys

import pytest
from safetensors.torch import load_file

from harness.real_run import local_run, offline, write_config
from torchtitan_diloco.data.auditing.audit import audit_run

pytestmark = [pytest.mark.quick, pytest.mark.torchft]

# The run never reaches its last step, so no assertion depends on how fast an island restarts.
ARGUMENTS = (
    *("--ranks", "2,1", "--training.steps", "100000", "--model.n_layers", "1"),
    *("--debug.pace_step_seconds", "0.2", "--lighthouse.heartbeat_timeout_s", "10"),
)


def wait_for_joint_slot(run, island, incarnation):
    """Wait until that incarnation of the island has committed a slot to which both islands contributed."""
    run.until(
        lambda: any(
            e["event"] == "round" and e["committed"] and e["participants"] == [0, 1]
            for events in run.incarnations(island)[incarnation:]
            for e in events
        ),
        within_s=300,
    )


def stop(run):
    run.signal(signal.SIGINT)
    assert run.end() == 75, run.output + run.errors
    assert [run.state(island)["state"] for island in (0, 1)] == ["resume", "resume"]


@pytest.fixture(scope="module")
def run(tmp_path_factory, corpus):
    cwd = tmp_path_factory.mktemp("gloo")
    config = write_config(cwd, corpus)
    with local_run(cwd, config, *ARGUMENTS) as first:
        wait_for_joint_slot(first, island=1, incarnation=0)
        first.trainers(1)[0].kill()
        wait_for_joint_slot(first, island=1, incarnation=1)
        stop(first)
    with local_run(cwd, config, *ARGUMENTS) as second:
        wait_for_joint_slot(second, island=0, incarnation=1)
        stop(second)
    return second


def test_islands_of_different_sizes_hold_identical_global_parameters(run):
    assert len(run.common_digests()) >= 3


def test_a_killed_island_heals_before_its_first_step(run):
    events = [e["event"] for e in run.incarnations(1)[1]]
    assert events.index("heal") < events.index("inner")


def test_a_stopped_island_resumes_at_its_next_step_and_repeats_none(run):
    """Later on, it may leave out steps to keep pace with its peer."""
    first, second = ([e["step"] for e in events if e["event"] == "inner"] for events in run.incarnations(0))
    assert second[0] == first[-1] + 1
    assert first + second == sorted({*first, *second, run.step(0)})


def test_the_data_audit_is_clean(run):
    assert audit_run([run.path]).problems == []


def test_export_writes_the_unsharded_model(run, tmp_path):
    command = [
        "export",
        str(run.path),
        "--island",
        "0",
        "--output",
        str(tmp_path / "model"),
        "--format",
        "safetensors",
    ]
    subprocess.run([sys.executable, "-m", "torchtitan_diloco", *command], env=offline(), check=True)
    (file,) = (tmp_path / "model").glob("*.safetensors")
    tensors = load_file(file)
    assert tensors["tok_embeddings.weight"].shape == (2048, 256)
    assert all(tensor.isfinite().all() for tensor in tensors.values())
