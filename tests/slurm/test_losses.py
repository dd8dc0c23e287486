"""What Slurm loses without a warning: a node, the processes that look after a job, and the whole cluster.

Each time the chain goes on. Slurm finds out by itself after minutes; here an administrator tells it that the node is down.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

import psutil
import pytest

from harness.real_run import write_config
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import LoginNode, SlurmRun


@dataclass
class Losses:
    run: SlurmRun
    jobs: list[int]
    saved: list[int] = field(default_factory=list)
    """Step of the newest checkpoint when each loss was over."""
    left: str = ""


@pytest.fixture(scope="module")
def losses(tmp_path_factory: pytest.TempPathFactory, corpus) -> Iterator[Losses]:
    """Three jobs are lost in three ways; the fourth trains."""
    cluster = Cluster(tmp_path_factory.mktemp("lost"))
    try:
        home = tmp_path_factory.mktemp("lost-home")
        write_config(home, corpus)
        login = LoginNode(home, cluster)
        settings = ("--training.steps", "100000", "--checkpoint.interval", "5")
        found = Losses(login.run("lost"), login.submit("lost", *settings, chain=5))
        run = found.run

        def give_up(job: int) -> None:
            node = cluster.job(job)["NodeList"]
            cluster("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=lost")

        def followed(job: int) -> None:
            assert run.end_of(job)[0] == "NODE_FAIL"
            run.until_step(job + 1, run.reached(job) + 1)
            found.saved.append(run.steps(job + 1)[0] - 1)

        first, second, third, _, last = found.jobs
        run.until_step(first, 2)
        node = cluster.job(first)["NodeList"]
        cluster.kill_node(node)
        give_up(first)
        followed(first)
        cluster.start_node(node)

        for process in cluster.step_daemons(cluster.job(second)["NodeList"]):
            with suppress(psutil.Error):
                if f"[{second}." in " ".join(process.cmdline()):
                    process.kill()
        give_up(second)
        followed(second)

        run.until_step(third, found.saved[-1] + 7)
        cluster.stop()
        cluster.start()
        give_up(third)
        followed(third)
        assert sorted(cluster.jobs()) == found.jobs[3:]
        login.slurm("cancel", "lost")
        assert run.end_of(last)[0] == run.end_of(last - 1)[0] == "CANCELLED"
        yield found
    finally:
        cluster.stop()


def test_what_lives_on_saves_and_leaves_before_the_next_job_trains(losses: Losses) -> None:
    """The trainer outlives its job, once with its node's daemon gone, once without anybody to read what it says."""
    for job, saved in zip(losses.jobs, losses.saved[:2], strict=False):
        assert saved == losses.run.reached(job), losses.run.log(job + 1)[-3000:]
        assert "is still running although Slurm has ended that job" in losses.run.log(job + 1)


def test_a_power_cut_costs_the_steps_since_the_last_checkpoint(losses: Losses) -> None:
    saved = losses.saved[2]
    assert saved % 5 == 0 and 0 <= losses.run.reached(losses.jobs[2]) - saved <= 5
