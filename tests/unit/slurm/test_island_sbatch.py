"""``slurm/island.sbatch``, the common part of every job script, with fake Slurm commands."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.helpers.fake_slurm import REPO, FakeSlurm, options
from tests.helpers.timeouts import HANG_S, until

SCRIPT = REPO / "slurm" / "island.sbatch"
LISTENS = "exec listens"
"""A rank that makes the file "ready", and saves and leaves when it is warned."""


@pytest.fixture
def job(tmp_path: Path) -> FakeSlurm:
    return FakeSlurm(tmp_path)


def test_it_starts_one_torchrun_a_node_that_meet_at_the_first(job: FakeSlurm) -> None:
    code, said = job.run("a b.toml", "0", "--training.steps", "5", SLURM_CPUS_PER_TASK="12")
    assert code == 0, said
    (srun,) = job.calls("srun")
    assert "--kill-on-bad-exit=1" in srun and "--cpus-per-task=12" in srun
    started = sorted(call for call in job.calls("python") if "torch.distributed.run" in call)
    common = {
        "--nnodes": "2", "--nproc-per-node": "4", "--max-restarts": "0", "--rdzv-backend": "c10d",
        "--rdzv-id": "40123", "--rdzv-endpoint": "10.0.0.7:10123",
    }  # fmt: skip
    for call, address, host in zip(started, ("10.0.0.7", "10.0.0.8"), (1, 0), strict=True):
        own = {"--local-addr": address, "--rdzv-conf": f"is_host={host},read_timeout=600"}
        assert (common | own).items() <= options(call.split()).items()
        assert call.endswith(
            "torchtitan_diloco.train --job.config_file a b.toml --island.id 0 --training.steps 5"
        )


def test_of_very_many_nodes_the_first_is_taken_and_scontrol_may_finish(job: FakeSlurm) -> None:
    """A pipe that is cut short kills scontrol."""
    assert job.run(HOSTS="n7" + "\\nn8" * 20000)[0] == 0
    assert "--rdzv-endpoint 10.0.0.7:" in job.calls("python")[-1]


@pytest.mark.parametrize("arguments, named", [((" ",), "ISLAND_ID"), (("trial.toml",), "ISLAND_ID")])
def test_a_missing_argument_is_named(job: FakeSlurm, arguments: tuple[str], named: str) -> None:
    code, said = job.run(*arguments)
    assert code != 0 and "usage: sbatch" in said and named in said


def test_a_wrong_configuration_ends_the_chain_before_anything_starts(job: FakeSlurm) -> None:
    assert job.run(WRONG="2")[0] == 2
    assert job.calls("srun") == [] and job.calls("scancel") == ["40124"]


def test_an_undefined_site_folder_ends_the_chain(job: FakeSlurm) -> None:
    code, said = job.run(undefined="binds")
    assert code == 2 and "binds in the site profile" in said
    assert job.calls("srun") == [] and job.calls("scancel") == ["40124"]


def test_no_node_is_taken_for_a_world_of_its_own(job: FakeSlurm) -> None:
    code, said = job.run(HOSTS="")
    assert code == 2 and "scontrol lists no node" in said
    code, said = job.run(HOSTS="n9")
    assert code == 2 and "the node n9 has no address here" in said
    assert job.calls("srun") == []
    # Clouds let a machine's own name mean its loopback.
    assert job.run(N7="127.0.1.1")[0] == 0
    assert all(
        "--rdzv-endpoint 10.1.1.1:" in call for call in job.calls("python") if "distributed.run" in call
    )
    assert "localhost" not in SCRIPT.read_text()


def test_a_port_that_another_job_has_taken_is_left_to_it(job: FakeSlurm) -> None:
    with contextlib.ExitStack() as stack:
        for number in range(40000, 41000):
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_server(("", 10000 + number % 10000)))
                break
        assert job.run(SLURM_JOB_ID=str(number))[0] == 0
    port = options(job.calls("python")[-1].split())["--rdzv-endpoint"].rpartition(":")[2]
    assert int(port) > 10000 + number % 10000


@pytest.mark.parametrize(
    "rank, code, cancelled, stop",
    [
        ("state done", 0, True, None),
        ("state fatal 'data.sources: no such folder'", 2, True, "data.sources: no such folder\n"),
        ('saved 5; state fatal rejected "$TORCHTITAN_DILOCO_INCARNATION" guard', 2, True, "rejected\n"),
        ("saved 5; state resume warned", 75, False, None),
        ("state resume 'warned before its first step'", 75, False, None),
        ("saved 5; state running; exit 1", 1, False, None),
        ("saved 5; state done '' earlier-incarnation", 1, False, None),
    ],
)
def test_the_islands_own_word_decides(
    job: FakeSlurm, rank: str, code: int, cancelled: bool, stop: str | None
) -> None:
    assert job.run(rank=rank)[0] == code
    assert job.calls("scancel") == (["40124"] if cancelled else [])  # not what is no link of the chain
    assert not any("StartTime" in call for call in job.calls("scontrol"))  # nothing has to be over first
    file = job.island / "stop"
    assert (file.read_text() if file.exists() else None) == stop


def test_jobs_without_progress_are_given_up_and_later_ones_do_not_start(job: FakeSlurm) -> None:
    assert [job.run(rank="exit 1")[0] for _ in range(2)] == [1, 1]
    assert job.run(rank="saved 5; exit 1")[0] == 1  # that was some
    assert [job.run(rank="exit 1")[0] for _ in range(2)] == [1, 1]
    assert job.calls("scancel") == []
    code, said = job.run(rank="exit 1")
    assert code == 1 and "3 jobs in a row have left no new checkpoint after step 5" in said
    assert job.calls("scancel") == ["40124"]
    code, said = job.run()
    assert code == 75 and "not started" in said and job.calls("srun") == []
    (job.island / "stop").unlink()
    assert job.run()[0] == 0


WAITED = 'state resume "no hub" "$TORCHTITAN_DILOCO_INCARNATION" "membership wait"'


def test_a_chain_outlives_jobs_that_have_only_waited_for_others(job: FakeSlurm) -> None:
    """Crashes before and after them are counted together."""
    ranks = ("exit 1", *[WAITED] * 3, "exit 1")
    codes = [job.run(rank=rank, SLURM_JOB_ID=str(number))[0] for number, rank in enumerate(ranks, 40123)]
    assert codes == [1, 75, 75, 75, 1]
    assert job.calls("scancel") == [] and not (job.island / "stop").exists()
    code, said = job.run(rank='state resume "the job ends" "$TORCHTITAN_DILOCO_INCARNATION" start-up')
    assert code == 75 and "3 jobs in a row have left no new checkpoint after step 0" in said


def test_a_job_that_has_only_waited_goes_back_to_the_queue_until_it_has_waited_its_time(
    job: FakeSlurm,
) -> None:
    """Nothing of the chain is used up for it, and not more than the user has asked for."""

    def run(waited_s: int) -> list[str]:
        left = {"SECONDS": str(waited_s), "SLURM_JOB_END_TIME": f"{time.time() + 3600 - waited_s:.0f}"}
        code, _ = job.run(rank=WAITED, **left)
        assert code == 75 and job.calls("scancel") == []
        return [call for call in job.calls("scontrol") if not call.startswith("show")]

    again = ["update JobId=40123 Requeue=1", "requeue 40123"]
    assert run(20) == [*again, "update JobId=40123 StartTime=now+10minutes"]  # nobody to wait with
    assert run(1500) == again
    assert run(1600) == []  # an hour in all
    assert job.run(rank=WAITED, SLURM_JOB_ID="40124", NO_REQUEUE="1")[0] == 75
    assert job.calls("scancel") == []


def test_an_island_that_trained_before_it_had_to_wait_has_not_only_waited(job: FakeSlurm) -> None:
    """Its time may be over: the next job goes on."""
    assert job.run(rank=f"saved 5; {WAITED}")[0] == 75
    assert not any("equeue" in call for call in job.calls("scontrol"))


def test_after_a_second_crash_the_next_job_is_put_off(job: FakeSlurm) -> None:
    """Three were over within a minute, and with them the chain; but the first may have been the node's fault."""
    assert job.run(rank="exit 1")[0] == 1
    assert not any("StartTime" in call for call in job.calls("scontrol"))
    assert job.run(rank="exit 1")[0] == 1
    assert job.calls("scontrol")[-1] == "update JobId=40124 StartTime=now+10minutes"


def test_what_a_file_system_or_a_host_has_refused_is_tried_again_later_and_not_for_ever(
    job: FakeSlurm,
) -> None:
    """The chain still ends with the reason after three attempts."""
    away = 'state fatal "no corpus" "$TORCHTITAN_DILOCO_INCARNATION" access'
    for minutes in (10, 20):
        code, said = job.run(rank=away)
        assert code == 2 and f"job 40124 begins in {minutes} minutes" in said and "no corpus" in said
        assert job.calls("scontrol")[-1] == f"update JobId=40124 StartTime=now+{minutes}minutes"
        assert job.calls("scancel") == []
    assert job.run(rank=away)[0] == 2
    assert job.calls("scancel") == ["40124"]
    assert (job.island / "stop").read_text() == (
        "3 jobs in a row have left no new checkpoint after step 0: no corpus\n"
    )


@pytest.mark.parametrize("missing", ["folder", "python"])
def test_a_job_that_finds_its_file_system_gone_waits_in_the_queue(job: FakeSlurm, missing: str) -> None:
    """All jobs of a chain ended within a minute."""
    if missing == "folder":
        job.island.write_text("")  # no folder can be made there
        settings = {}
    else:
        (job.folder / "trial.toml").touch()
        settings = {"PYTHON": "/not/mounted/python"}
    for starts, minutes in (("0", 10), ("3", 80), ("40", 320)):
        code, said = job.run(SLURM_RESTART_COUNT=starts, **settings)
        assert code == 1 and "check that the file system is mounted" in said
        assert job.calls("scontrol")[-1] == f"update JobId=40123 StartTime=now+{minutes}minutes"
    job.run(SLURM_RESTART_COUNT="100", **settings)
    assert job.calls("scontrol") == job.calls("srun") == job.calls("scancel") == []


def test_a_mistyped_file_ends_the_chain_instead_of_waiting_for_weeks(job: FakeSlurm) -> None:
    for file in ("trail.toml", str(job.folder / "trail.toml")):
        assert job.run(file, "0", WRONG="1")[0] == 2
        assert job.calls("srun") == job.calls("scontrol") == [] and job.calls("scancel") == ["40124"]
    code, said = job.run("/not/mounted/trial.toml", "0", WRONG="1")
    assert code == 1 and "check that the file system is mounted" in said


def requeueing(job: FakeSlurm) -> str:
    """The script of a job that requeues itself."""
    script = job.folder / "requeue.sbatch"
    script.write_text(SCRIPT.read_text().replace("\nrequeue=''", "\nrequeue=yes"))
    return str(script)


def test_a_job_that_cannot_be_counted_does_not_train(job: FakeSlurm) -> None:
    """It requeued itself for ever. What is written to a full disk may be lost without a word, as it is here."""
    job.island.mkdir()
    (job.island / "starts").symlink_to("/dev/null")
    code, said = job.run(script=requeueing(job))
    assert code == 1 and "cannot write to" in said and "has free space" in said
    assert job.calls("srun") == [] and "StartTime" in job.calls("scontrol")[-1]


def test_a_job_that_requeues_itself_leaves_out_broken_nodes(job: FakeSlurm) -> None:
    """Slurm refuses to change a job that runs: only after `scontrol requeue` it takes that."""
    assert job.run(rank="exit 1", BROKEN="1", script=requeueing(job))[0] == 1
    assert job.calls("scontrol")[-2:] == ["requeue 40123", "update JobId=40123 ExcNodeList=n8"]


def test_a_job_that_is_drained_while_it_starts_does_not_train(job: FakeSlurm) -> None:
    """Its signal may be lost; the note is not."""
    getent = job.folder / "bin" / "getent"
    getent.write_text(getent.read_text().replace("\n", '\necho "drained by its user" >"$FOLDER/stop"\n', 1))
    code, said = job.run()
    assert code == 75 and "not started" in said and "drained by its user" in said
    assert job.calls("srun") == []


def test_a_warning_may_come_at_any_moment(job: FakeSlurm) -> None:
    """bash gave up scripts that it was told to leave while it read a $(...): "unexpected EOF"."""
    for _ in range(3):
        process = job.start(rank="exit 1")
        until(lambda: (starts := job.island / "starts").exists() and starts.stat().st_size)
        while process.poll() is None:
            process.send_signal(signal.SIGUSR1)
            time.sleep(0.001)
        said = process.communicate(timeout=HANG_S)[1]
        assert "EOF" not in said and "ended at step 0" in said, said
        (job.island / "starts").unlink()


def test_a_reason_is_reported_as_it_was_meant(job: FakeSlurm) -> None:
    job.run(rank=r"""state fatal '\"a\" is\nno C:\\new'""")
    assert job.state()["reason"] == '"a" is\nno C:\\new'
    assert (job.island / "stop").read_text() == '"a" is\nno C:\\new\n'


def test_a_broken_node_ends_the_job_and_the_next_one_leaves_it_out(job: FakeSlurm) -> None:
    """Whose file is newer than the job: earlier ones are left out by then."""
    code, said = job.run(rank="exit 1", BROKEN="1")
    assert code == 1 and "job 40124 excludes n8" in said
    assert job.calls("scontrol")[-1] == "update JobId=40124 ExcNodeList=n8"
    (preflight, _) = (call for call in job.calls("python") if " preflight " in call)
    assert preflight.endswith(f"preflight trial.toml --island 0 --leave-out {job.folder.parent}/bad-nodes")
    assert job.run(rank="exit 1")[0] == 1
    assert not any("ExcNodeList" in call for call in job.calls("scontrol"))


@pytest.mark.ci
def test_who_is_refused_leaves_the_others_chain_alone(job: FakeSlurm) -> None:
    lease = 'sleep 1.1; printf \'{\\n "incarnation": "other",\\n}\\n\' >$FOLDER/lease.json; exit 1'
    for _ in range(4):
        code, said = job.run(rank=lease)
        assert code == 2 and "another job trains this island" in said
        assert job.calls("scancel") == []


@pytest.mark.parametrize(
    "holder, squeue, over",
    [
        ("40100 of trial", "", True),
        ("40100 of trial", "slurm_load_jobs error: Invalid job id specified", True),  # ended long ago
        ("40123 of trial", "40123", True),  # this job, which was started again
        ("40100 of trial", "40100", False),
        ("40100 of trial", "slurm_load_jobs error: Unable to contact slurm controller", False),
        ("40100 of another", "", False),  # which this Slurm does not know
    ],
)
def test_a_stale_incarnation_is_passed_to_the_trainer(
    job: FakeSlurm, holder: str, squeue: str, over: bool
) -> None:
    """For it to relieve a start that lives on, where it would be refused otherwise."""
    job.island.mkdir()
    (job.island / "lease.json").write_text(f'{{\n "incarnation": "theirs",\n "job": "{holder}"\n}}\n')
    tell = 'state fatal "$TORCHTITAN_DILOCO_OVER"'
    assert job.run(rank=tell, SLURM_CLUSTER_NAME="trial", RUNS=squeue)[0] == 2
    assert job.state()["reason"] == ("theirs" if over else "")


@pytest.mark.ci
@pytest.mark.parametrize("to", ["batch", "batch, before the rank listens", "torchrun", "rank"])
def test_a_warning_reaches_the_rank_whoever_gets_it(job: FakeSlurm, to: str) -> None:
    """torchrun does not pass it on, and is deaf to it here: what is sent there is lost, and costs nothing."""
    late = "early" if to.endswith("listens") else "ready"
    process = job.start(rank=f'touch "$FOLDER/early"; {"sleep 1; " if late == "early" else ""}{LISTENS}')
    until((job.island / late).exists)
    if to.startswith("batch"):
        process.send_signal(signal.SIGUSR1)
    else:
        pattern = "distributed.run" if to == "torchrun" else "bin/listens"
        found = subprocess.run(
            ["pgrep", "-s", str(os.getsid(process.pid)), "-f", pattern],
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        for pid in found:
            os.kill(int(pid), signal.SIGUSR1)
        if to == "torchrun":
            time.sleep(0.2)
            assert process.poll() is None
            process.send_signal(signal.SIGUSR1)
    said = process.communicate(timeout=HANG_S)[1]
    assert process.returncode == 75, said
    assert job.state()["state"] == "resume" and "ended at step 5" in said


@pytest.mark.ci
@pytest.mark.parametrize(
    "signals, at_the_limit, requeued",
    [
        ([signal.SIGUSR1], False, 1),
        ([signal.SIGTERM], False, 0),  # cancelled, or preempted: then Slurm requeues it by itself
        ([signal.SIGTERM], True, 1),
        ([signal.SIGUSR1, signal.SIGTERM], True, 1),
        ([signal.SIGTERM, signal.SIGUSR1], True, 1),
    ],
)
def test_a_job_requeues_itself_exactly_once(
    job: FakeSlurm, signals: list[signal.Signals], at_the_limit: bool, requeued: int
) -> None:
    end = time.time() + (20 if at_the_limit else 5000)
    process = job.start(rank=LISTENS, script=requeueing(job), SLURM_JOB_END_TIME=f"{end:.0f}")
    until((job.island / "ready").exists)
    for number in signals:
        process.send_signal(number)
    process.communicate(timeout=HANG_S)
    assert process.returncode == 75
    assert job.calls("scontrol").count("requeue 40123") == requeued


def test_the_end_of_the_job_is_asked_for_where_slurm_does_not_set_it(job: FakeSlurm) -> None:
    tell = 'state fatal "$SLURM_JOB_END_TIME"'
    assert job.run(rank=tell, END="2026-08-20T12:00:00", TZ="UTC")[0] == 2
    assert job.state()["reason"] == "1787227200"
    (job.island / "stop").unlink()
    assert job.run(rank=tell, END="N/A")[0] == 2
    assert job.state()["reason"] == ""


def test_shellcheck_finds_nothing() -> None:
    if shutil.which("shellcheck") is None:
        pytest.skip("shellcheck is not installed")
    done = subprocess.run(["shellcheck", str(SCRIPT)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
