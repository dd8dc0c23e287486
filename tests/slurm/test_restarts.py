"""One job of two nodes outlasts a hub that is down, a killed rank, frozen ranks and a dead node."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness.hub_islands import RUN
from harness.real_run import REPO, write_config
from tests.helpers.hub_process import HubProcess
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import LoginNode, SlurmRun
from torchtitan_diloco.data.auditing.audit import audit_run

pytestmark = pytest.mark.timeout(900)

ENDLESS = ("--training.steps", "100000")
SHRINKING = ("--slurm.nodes", "2", "--slurm.min_nodes", "1", "--slurm.time", "1:00:00")


@pytest.fixture
def own_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that notices a dead node within seconds."""
    cluster = Cluster(tmp_path_factory.mktemp("c") / "s", slurmd_timeout=12)  # a socket's path must be short
    yield cluster
    cluster.stop()


@dataclass
class Faults:
    run: SlurmRun
    job: int
    after_hub_wait: dict[int, str]
    """The states of the chain's jobs."""
    status: str


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Iterator[Faults]:
    home = tmp_path_factory.mktemp("faults-home")
    write_config(home, corpus)
    hub = HubProcess(tmp_path_factory.mktemp("hub"), heartbeat_timeout_s=30.0, save_interval_s=3600.0)
    cluster = Cluster(tmp_path_factory.mktemp("faults"), slurmd_timeout=12)
    try:
        hub.start()  # to get a port
        hub.kill()
        settings = (
            *(
                "--semi_sync.method",
                "decoupled",
                "--semi_sync.num_islands",
                "1",
                "--semi_sync.sync_every",
                "4",
            ),
            *(
                "--transport.kind",
                "hub",
                "--transport.urls",
                f'["{hub.url}"]',
                "--lighthouse.patience_s",
                "5",
            ),
            *("--data.assignment", "elastic", "--model.n_layers", "1", *ENDLESS),
            *("--comm.train_timeout_seconds", "10", "--island.stuck_after_s", "20"),
        )
        login = LoginNode(home, cluster, 0, settings, no_proxy="127.0.0.1")
        run, (job, spare) = login.run(RUN), login.submit(RUN, *SHRINKING, chain=2)
        cluster.until(lambda: "requeued" in run.log(job), 120)
        cluster.until(lambda: cluster.jobs()[job] == "PENDING")
        after_hub_wait = cluster.jobs()
        hub.start()
        run.hurry(job)

        def checkpoints() -> int:
            events = run.incarnations(0)[-1]
            return sum(event["event"] == "checkpoint" and event.get("durable", False) for event in events)

        def survive(fault: Callable[[], object]) -> None:
            """Apply the fault, and wait until a new incarnation has saved a checkpoint and merged beyond it."""
            before = len(run.incarnations(0))
            fault()
            is_back = lambda: len(run.incarnations(0)) > before and checkpoints()
            cluster.until(lambda: is_back() or job not in cluster.jobs(), 180)
            assert is_back(), run.log(job)[-5000:]
            run.until_step(job, run.reached(job) + 5)

        rank = lambda number: next(p for p in run.ranks() if p.environ()["RANK"] == str(number))
        survive(lambda: None)
        survive(lambda: rank(1).kill())
        survive(lambda: rank(0).suspend())
        survive(lambda: cluster.power_off(cluster.nodes[1]))
        survive(lambda: rank(0).suspend())  # without a peer that could time out
        status = login(sys.executable, "-m", "torchtitan_diloco", "status", str(run.path), "--check", code=1)
        login.slurm("drain", RUN)
        assert run.end_of(job) == ("FAILED", "75:0") and run.log(spare) == ""
        yield Faults(run, job, after_hub_wait, status)
    finally:
        cluster.stop()
        hub.kill()


def test_a_job_that_finds_the_hub_down_says_so_and_keeps_the_chain(faults: Faults) -> None:
    assert faults.after_hub_wait == {faults.job: "PENDING", faults.job + 1: "PENDING"}
    assert "the hub is down or unreachable: waited 5 s" in faults.run.log(faults.job)


def test_every_fault_is_followed_by_a_restart_under_the_same_job_id(faults: Faults) -> None:
    starts, log = faults.run.events(0, "start"), faults.run.log(faults.job)
    assert {start["incarnation"].partition("-")[0] for start in starts} == {str(faults.job)}
    assert len(starts) == 6 and log.count("restarting in this job") == 4
    assert faults.run.cluster.job(faults.job)["Restarts"] == "1"  # the requeue for the hub
    assert "a rank that was frozen for 20 s" in log


def test_the_user_learns_what_the_dead_node_means(faults: Faults) -> None:
    assert f"not responding: {faults.run.cluster.nodes[1]}" in faults.run.log(faults.job)
    assert "[fewer_nodes]" in faults.status and "the island's batch is 50% smaller" in faults.status
    tokens = [event["tokens"] for event in faults.run.events(0, "inner")]
    assert tokens[0] == 2 * tokens[-1]


def test_no_sample_is_merged_twice(faults: Faults) -> None:
    report = audit_run([faults.run.path])
    assert report.ok and report.epochs and sum(row.repeated for row in report.epochs) == 0, report.problems


def test_a_job_ends_when_the_node_of_its_script_dies(
    own_cluster: Cluster, corpus: Path, tmp_path: Path
) -> None:
    """Slurm would leave the other node idle until the time limit."""
    write_config(tmp_path, corpus)
    login = LoginNode(tmp_path, own_cluster)
    run, (job, successor) = login.run("headless"), login.submit("headless", *SHRINKING, *ENDLESS, chain=2)
    run.until_step(job, 1)
    own_cluster.power_off(own_cluster.job(job)["BatchHost"])
    assert run.end_of(job)[0] == "CANCELLED" and own_cluster.jobs() == {successor: "PENDING"}


def test_a_job_continues_without_a_node_that_fails_preflight_even_under_export_none(
    own_cluster: Cluster, corpus: Path, tmp_path: Path
) -> None:
    """The faulty node is the one that runs the script."""
    faulty, smi = own_cluster.nodes[0], tmp_path / "nvidia-smi"
    action = f'$([ "$SLURMD_NODENAME" = {faulty} ] && echo Reset || echo None)'
    smi.write_text(
        f'#!/bin/bash\necho "<log><gpu><gpu_recovery_action>{action}</gpu_recovery_action></gpu></log>"'
    )
    smi.chmod(0o755)
    write_config(tmp_path, corpus)
    login = LoginNode(tmp_path, own_cluster, SBATCH_EXPORT="NONE")
    profile = f"export PATH={tmp_path}:{os.environ['PATH']} SLURM_CONF={own_cluster.conf} PYTHONPATH={REPO}"
    (job,) = login.submit(
        "faulty", *SHRINKING, "--training.steps", "3", "--slurm.setup", json.dumps([profile])
    )
    run = login.run("faulty")
    assert run.end_of(job) == ("COMPLETED", "0:0") and run.steps(job) == [1, 2, 3], run.log(job)
    assert (
        f"failed preflight: {faulty}" in run.log(job) and (tmp_path / "outputs/bad-nodes" / faulty).exists()
    )


def test_a_job_that_1_0_0_has_queued_still_trains(login: LoginNode) -> None:
    script = REPO / "tests/unit/compat/released/fa2fd69c/island.sbatch"
    job = login.sbatch("released", "--training.steps", "3", script=script)
    run = login.run("released")
    assert run.end_of(job) == ("COMPLETED", "0:0") and run.steps(job) == [1, 2, 3]
