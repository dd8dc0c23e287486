"""`submit`, `drain` and `cancel` against the limits and habits of a site. tests/slurm/ordinary_user.py has the habits."""

import os
import sys
from collections.abc import Iterator

import pytest

from harness.real_run import write_config
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import ALONE, LoginNode
from tests.slurm.ordinary_user import USER
from torchtitan_diloco.slurm import restarts

PARTITIONS = """\
PartitionName=batch Nodes=ALL Default=YES MaxTime=24:00:00 MaxNodes=2 DefaultTime=10 Hidden=YES
PartitionName=debug Nodes=ALL MaxTime=1:00:00 Hidden=YES"""
WAITING = ("--slurm.time", "2:00:00", "--slurm.directives=--hold")
PROGRAM = (sys.executable, "-m", "torchtitan_diloco")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("site"), partitions=PARTITIONS, size=3)
    yield cluster
    cluster.stop()


@pytest.fixture
def user(site: Cluster, tmp_path, corpus) -> Iterator[LoginNode]:
    write_config(tmp_path, corpus)
    # With the first, sbatch would not return. With the second, each job would be three.
    yield LoginNode(tmp_path, site, SBATCH_WAIT="1", SBATCH_ARRAY_INX="0-2", SBATCH_JOB_NAME="mine")
    site("scancel", f"--user={USER.pw_name}")
    site.until(lambda: not site.jobs())


def submit(user: LoginNode, *options: str, code: int = 0) -> str:
    return user.slurm(
        "submit", "trial.toml", "--site", "trial", "--chain", "2", *ALONE, *WAITING, *options, code=code
    )


def pending(site: Cluster) -> list[int]:
    return sorted(job for job, state in site.jobs().items() if state == "PENDING")


def test_a_chain_is_found_among_other_jobs_although_plain_commands_miss_it(
    user: LoginNode, site: Cluster
) -> None:
    submit(user)
    chain = pending(site)
    assert len(chain) == 2 and site.job(chain[0])["UserId"].startswith(f"{USER.pw_name}(")
    assert str(chain[0]) not in user("env", "-u", "SQUEUE_STATES", "-u", "SQUEUE_PARTITION", "squeue")
    plain = ("env", "-u", "SBATCH_WAIT", "-u", "SBATCH_ARRAY_INX", "sbatch", "--hold", "--wrap=true")
    for name in ("sweep|lr=3e-4", "two\nlines", os.fsdecode(b"caf\xe9")):
        user(*plain, f"--job-name={name}")
    others = sorted(set(pending(site)) - set(chain))
    assert "nothing was submitted" in submit(user, "--if-missing")
    assert f"job {chain[1]} PENDING" in user.slurm("status", "trial.toml")
    assert "2 waiting cancelled" in user.slurm("cancel", "trial.toml")
    assert pending(site) == others and len(others) == 3


@pytest.mark.parametrize("edit", ["--slurm.time=30:00:00", "--slurm.nodes=3", "--slurm.partition=debug"])
def test_an_edit_that_could_never_start_leaves_the_chain(user: LoginNode, site: Cluster, edit: str) -> None:
    submit(user)
    fields = ("TimeLimit", "NumNodes", "Partition")
    before = {job: [site.job(job)[field] for field in fields] for job in pending(site)}
    assert "will never start them" in submit(user, edit, code=2)
    assert {job: [site.job(job)[field] for field in fields] for job in site.jobs()} == before


def test_edits_and_faulty_nodes_keep_the_place_in_the_queue(user: LoginNode, site: Cluster) -> None:
    submit(user)
    chain = pending(site)

    def field(name: str) -> set[str]:
        assert pending(site) == chain
        return {site.job(job)[name] for job in chain}

    submit(user, "--slurm.time=20:00:00", "--slurm.nodes=2")
    assert (field("TimeLimit"), field("NumNodes")) == ({"20:00:00"}, {"2-2"})
    faulty = user.folder / "outputs" / "bad-nodes"
    restarts.note_faulty_node(faulty, site.nodes[0], "GPU 0 has errors")
    submit(user, "--slurm.time=50:00", "--slurm.partition=debug")
    assert (field("Partition"), field("NumNodes"), field("ExcNodeList")) == (
        {"debug"},
        {"1-1"},
        {site.nodes[0]},
    )
    (faulty / site.nodes[0]).unlink()
    submit(user, "--slurm.time=50:00", "--slurm.partition=debug")
    assert field("ExcNodeList") == {"(null)"}


def test_one_of_several_partitions_is_enough(user: LoginNode, site: Cluster) -> None:
    submit(user)
    submit(user, "--slurm.partition=debug,batch")
    assert [set(site.job(job)["Partition"].split(",")) for job in pending(site)] == [{"debug", "batch"}] * 2


def test_a_second_chain_from_another_folder_is_refused(user: LoginNode, site: Cluster) -> None:
    def from_folder(name: str, *arguments: str, code: int = 0) -> str:
        (user.folder / name).mkdir(exist_ok=True)
        return user("env", "-C", name, *PROGRAM, "slurm", *arguments, code=code)

    command = ("submit", "../trial.toml", "--site", "trial", *ALONE, *WAITING)
    from_folder("one", *command)
    assert f"submitted in {user.folder / 'one'}, " in from_folder("two", *command, code=2)
    assert len(site.jobs()) == 1
    from_folder("two", "drain", "../trial.toml")
    assert not site.jobs()


def test_drain_stops_the_job_behind_one_that_is_still_completing(user: LoginNode, site: Cluster) -> None:
    run = user.run("epilog")
    first, second, third = user.submit("epilog", "--training.steps", "100000", chain=3)
    run.until_step(first, 1)
    (site.folder / "hold-epilog").touch()
    try:
        site("scancel", "--batch", "--signal=USR1", str(first))
        site.until(lambda: site.jobs()[first] == "COMPLETING")
        run.until_step(second, run.reached(first) + 1)
        assert "1 running signalled to drain, 1 waiting cancelled" in user.slurm("drain", "epilog")
        site.until(lambda: site.jobs() == {first: "COMPLETING", second: "COMPLETING"})
    finally:
        (site.folder / "hold-epilog").unlink()
    assert run.end_of(second) == ("FAILED", "75:0") and run.end_of(third)[0] == "CANCELLED"
    assert run.state(0)["step"] == run.reached(second)
