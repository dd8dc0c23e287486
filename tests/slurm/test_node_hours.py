"""The node-hours of `status` agree with Slurm's own times, through a crash and a change of nodes."""

import json
import sys
from datetime import datetime

import pytest

ENDLESS = ("--training.steps", "100000")


@pytest.mark.timeout(900)
def test_the_node_hours_are_those_of_the_jobs(login):
    run = login.run("billed")
    billed_s = 0.0
    for nodes in (2, 1):
        (job,) = login.submit("billed", *ENDLESS, "--slurm.nodes", str(nodes), "--slurm.time", "1:00:00")
        run.until_step(job, 1)
        run.until_step(job, run.reached(job) + 10)
        if nodes == 2:
            starts = len(run.incarnations(0))
            run.ranks()[-1].kill()
            login.cluster.until(lambda starts=starts: len(run.incarnations(0)) > starts, 180)
            run.until_step(job, run.reached(job) + 10)
        login.slurm("drain", "billed")
        run.end_of(job)
        times = login.cluster.job(job)
        length = datetime.fromisoformat(times["EndTime"]) - datetime.fromisoformat(times["StartTime"])
        billed_s += int(times["NumNodes"]) * length.total_seconds()

    status = (sys.executable, "-m", "torchtitan_diloco", "status", str(run.path))
    (row,) = json.loads(login(*status, "--json"))["islands"]
    print(f"Slurm: {billed_s} node-seconds; status: {row['node_hours'] * 3600}")
    assert row["node_hours"] * 3600 == pytest.approx(billed_s, rel=0.02)
    assert row["nodes"] == 1 and 0 < row["node_hours_trained_share"] < 1
    assert "share trained" in login(*status, "--details")
