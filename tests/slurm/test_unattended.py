"""Faults that must cost a site neither its chain nor its whole walltime."""

import json
import socket
import sys
from pathlib import Path

import pytest

from harness.hub_islands import RUN
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.slurm.login_node import LoginNode

HANGING = """#!/bin/bash
case "$*" in
    *"{where}"*) exec sleep 1000 ;;
    *" preflight "*) ;;
    *) exec {python} "$@" ;;
esac
"""


@pytest.mark.parametrize("name, where", [("early", " preflight "), ("late", "torch.distributed.run")])
def test_a_start_up_that_hangs_on_all_nodes_is_restarted_and_reported(
    login: LoginNode, tmp_path: Path, name: str, where: str
) -> None:
    python = tmp_path / "python"
    python.write_text(HANGING.format(where=where, python=sys.executable))
    python.chmod(0o755)
    settings = (
        f"--slurm.nodes 2 --slurm.restarts 1 --slurm.tries 1 --slurm.python {python} --island.stuck_after_s 1 "
        "--comm.train_timeout_seconds 1 --comm.init_timeout_seconds 1"
    )
    job, successor = login.submit(name, *settings.split(), chain=2)
    run = login.run(name)
    assert run.end_of(job, 240) == ("FAILED", "1:0") and run.end_of(successor)[0] == "CANCELLED"
    errors = run.events(0, "error")
    assert [error["kind"] for error in errors] == ["stuck", "stuck", "config"], run.log(job)
    assert "the start-up did not finish within 12 s" in errors[0]["message"]
    status = login(sys.executable, "-m", "torchtitan_diloco", "status", str(run.path), code=None)
    assert "the job chain was cancelled" in " ".join(status.split())


def test_a_hub_of_another_run_costs_an_island_that_has_trained_only_a_requeue(
    login: LoginNode, tmp_path: Path
) -> None:
    hub = HubProcess(tmp_path, heartbeat_timeout_s=30.0, save_interval_s=3600.0)
    hub.start()
    try:
        settings = (
            *("--semi_sync.method", "decoupled", "--semi_sync.sync_every", "4", "--model.n_layers", "1"),
            *("--transport.kind", "hub", "--transport.urls", json.dumps([hub.url])),
            *("--slurm.setup", '["export no_proxy=127.0.0.1"]'),
        )
        run, cluster = login.run("moved"), login.cluster
        first, second = login.submit("moved", *settings, chain=2)
        assert run.end_of(first) == ("FAILED", "2:0") and run.end_of(second)[0] == "CANCELLED"

        (trained,) = login.submit(RUN, *settings, "--training.steps", "4")
        assert login.run(RUN).end_of(trained) == ("COMPLETED", "0:0")
        (login.run(RUN).island(0) / "checkpoint").rename(run.island(0) / "checkpoint")
        job, successor = login.submit("moved", *settings, "--training.steps", "8", chain=2)
        cluster.until(lambda: "requeued" in run.log(job) or job not in cluster.jobs(), 120)
        assert "now cannot join it: the hub refuses island 0" in run.log(job), run.log(job)
        cluster.until(lambda: cluster.jobs() == {job: "PENDING", successor: "PENDING"})
        login.slurm("cancel", "moved")
    finally:
        hub.kill()


def test_a_queued_job_outlasts_its_lighthouse_and_follows_it_to_another_address(
    login: LoginNode, tmp_path: Path
) -> None:
    run = login.run("followed")
    cluster = login.cluster
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = (
            "--semi_sync.method diloco --semi_sync.sync_every 2 --training.steps 4 --transport.kind gloo "
            f"--lighthouse.address http://127.0.0.1:{closed.getsockname()[1]} --lighthouse.patience_s 5"
        )
        job, successor = login.submit("followed", *settings.split(), chain=2)
        cluster.until(lambda: "requeued" in run.log(job) or job not in cluster.jobs(), 120)
    assert "no Lighthouse answers there" in run.log(job) and "failed preflight" not in run.log(job)
    cluster.until(lambda: cluster.jobs() == {job: "PENDING", successor: "PENDING"})
    with LighthouseProcess(tmp_path, **PATIENT) as lighthouse:
        (run.island(0).parent / "lighthouse.address").write_text(f"{lighthouse.address}\n")
        run.hurry(job)
        assert run.end_of(job) == ("COMPLETED", "0:0") and run.steps(job) == [1, 2, 3, 4], run.log(job)
    assert run.log(job).count("fail: Lighthouse") == 1  # preflight has followed it too
