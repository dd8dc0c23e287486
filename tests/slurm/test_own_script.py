"""The sbatch script of docs/guides/lighthouse.md, with the README's file."""

import os
import sys
from pathlib import Path

import pytest

from harness.ports import free_port
from tests.helpers.doc_pages import blocks
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.readme_run import write_site
from tests.helpers.timeouts import HANG_S
from tests.slurm.login_node import LoginNode

(SCRIPT,) = (text for _, text in blocks("guides/lighthouse.md") if "#SBATCH" in text)
STEPS, TOKENS = 300, 300 * 32


@pytest.mark.timeout(900)
def test_a_warned_job_on_two_nodes_saves_and_the_next_finishes_on_one(cluster, tmp_path):
    login = LoginNode(
        tmp_path, cluster, PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    )
    run = login.run("run")
    # These nodes have no GPUs, and their names do not resolve.
    script = SCRIPT.replace(" --gpus-per-node=4", "").replace("--nproc_per_node 4", "--nproc_per_node 1")
    script = script.replace('"$head:29500"', f'"${{head:+127.0.0.1}}:{free_port()}" --local-addr 127.0.0.1')
    (tmp_path / "island.sh").write_text(script.replace('"$1"', '"$1" --debug.pace_step_seconds 0.1'))
    with LighthouseProcess(tmp_path) as lighthouse:
        write_site(tmp_path, lighthouse.port, STEPS, TOKENS)
        first, second = (
            int(login("sbatch", "--parsable", *size, "island.sh", "0").split()[-1]) for size in ((), ("-N1",))
        )
        cluster.until(lambda: run.events(0, "inner") or first not in cluster.jobs(), HANG_S)
        cluster("scancel", "--signal=USR1", str(first))  # like the warning, this goes to the job's steps
        assert [run.end_of(job, HANG_S)[0] for job in (first, second)] == ["FAILED", "COMPLETED"]
    stop, end = (event["step"] for event in run.events(0, "checkpoint"))
    assert [event["step"] for event in run.events(0, "join")] == [0, stop]
    assert run.events(0, "round")[-1]["total_tokens"] == 32 * (2 * stop + end - stop) >= TOKENS
