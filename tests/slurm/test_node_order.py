"""Jobs on a cluster whose nodes are not in the order of their names, as with a topology or dynamic nodes."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.real_run import write_config
from tests.helpers.fake_slurm import options
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import LoginNode


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Iterator[LoginNode]:
    cluster = Cluster(tmp_path_factory.mktemp("c") / "s", dynamic=True)  # a socket's path must be short
    folder = tmp_path_factory.mktemp("home")
    write_config(folder, corpus)
    yield LoginNode(folder, cluster)
    cluster.stop()


def test_the_node_that_the_ranks_connect_to_hosts_their_rendezvous(login: LoginNode) -> None:
    """The nodes share this machine, where any of them would answer. So training alone proves nothing."""
    (job,) = login.submit("order", "--slurm.nodes", "2", "--training.steps", "100000")
    run = login.run("order")
    run.until_step(job, 1)
    torchruns = {rank.environ()["SLURM_NODEID"]: options(rank.parent().cmdline()) for rank in run.ranks()}
    login.slurm("cancel", "order")
    run.end_of(job)
    assert [torchruns[task]["--local-addr"] for task in "10"] == sorted(login.cluster.nodes)
    (host,) = (one["--local-addr"] for one in torchruns.values() if "is_host=1" in one["--rdzv-conf"])
    assert {one["--rdzv-endpoint"].partition(":")[0] for one in torchruns.values()} == {host}


def test_a_selftest_job_passes(login: LoginNode) -> None:
    command = (sys.executable, "-m", "torchtitan_diloco", "selftest", "--site=trial", "--only=cpu")
    assert "selftest passed" in login(*command, timeout_s=400)
