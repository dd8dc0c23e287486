"""``slurm/island.sbatch`` with fake Slurm commands. test_supervisor.py tests the decisions that it carries out."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.helpers.event_schema import problems
from tests.helpers.fake_slurm import REPO, FakeSlurm, options
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.store.milestones import MilestoneWriter

SCRIPT = REPO / "slurm" / "island.sbatch"
LISTENS = "exec listens"
"""A rank that makes the file "ready", and saves and leaves when it is warned."""


@pytest.fixture
def job(tmp_path: Path) -> FakeSlurm:
    return FakeSlurm(tmp_path)


def test_it_starts_one_torchrun_a_node_that_meet_at_the_first(job: FakeSlurm) -> None:
    (job.folder / "trial.toml").rename(job.folder / "a b.toml")
    code, said = job.run("a b.toml", "0", "--training.steps", "5", SLURM_CPUS_PER_TASK="12")
    assert code == 0, said
    (srun,) = job.calls("srun")
    assert {"--kill-on-bad-exit=1", "--cpus-per-task=12", "--export=ALL"} <= set(srun.split())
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


@pytest.mark.slow
def test_the_state_of_a_large_job_fits_in_a_command_line(job: FakeSlurm) -> None:
    """Linux limits each argument to 128 KiB."""
    (job.folder / "bin" / "srun").write_text("#!/bin/bash\nkill -USR1 $PPID; exit 1")
    hosts = "n7" + "".join(f"\\nnid{number:06}" for number in range(2047))
    code, said = job.run("trial.toml", "0", "--slurm.min_nodes", "1024", HOSTS=hosts)
    assert code == 1 and "ended at step 0" in said, said


@pytest.mark.parametrize("arguments, named", [((" ",), "ISLAND_ID"), (("trial.toml",), "ISLAND_ID")])
def test_a_missing_argument_is_named(job: FakeSlurm, arguments: tuple[str], named: str) -> None:
    code, said = job.run(*arguments)
    assert code != 0 and "usage: sbatch" in said and named in said


def test_a_wrong_configuration_ends_the_chain_before_anything_starts(job: FakeSlurm) -> None:
    code, said = job.run("trial.toml", "0", "--training.steps", "many")
    assert code == 2 and "training.steps" in said
    assert job.calls("srun") == [] and job.calls("scancel") == ["40124"]


def test_an_undefined_site_folder_ends_the_chain(job: FakeSlurm) -> None:
    code, said = job.run(undefined="binds")
    assert code == 2 and "binds in the site profile" in said
    assert job.calls("srun") == [] and job.calls("scancel") == ["40124"]


@pytest.mark.ci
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


@pytest.mark.ci
def test_a_port_that_another_job_has_taken_is_left_to_it(job: FakeSlurm) -> None:
    with contextlib.ExitStack() as stack:
        for number in range(40000, 41000):
            with contextlib.suppress(OSError):
                stack.enter_context(socket.create_server(("", 10000 + number % 10000)))
                break
        assert job.run(SLURM_JOB_ID=str(number))[0] == 0
    port = job.torchruns()[0]["--rdzv-endpoint"].rpartition(":")[2]
    assert int(port) > 10000 + number % 10000


@pytest.mark.ci
def test_a_crashed_island_restarts_in_its_job_as_a_new_incarnation(job: FakeSlurm) -> None:
    rank = 'echo "$TORCHTITAN_DILOCO_INCARNATION" >>seen; [ "$(wc -l <seen)" = 2 ] || exit 1; state done'
    code, said = job.run(rank=rank)
    assert code == 0 and "restarting in this job from step 0" in said, said
    assert len(set((job.folder / "seen").read_text().split())) == 2
    assert len({torchrun["--rdzv-endpoint"] for torchrun in job.torchruns()}) == 2
    assert job.calls("scancel") == ["40124"]  # not 40130, which is no link of the chain


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("fault, left", [({"DEAD": "n8"}, "10.0.0.7"), ({"BROKEN": "n7"}, "10.0.0.8")])
def test_the_island_continues_on_the_other_node(job: FakeSlurm, fault: dict[str, str], left: str) -> None:
    rank = '[ "$SLURM_JOB_NUM_NODES" = 1 ] || exit 1; state done "$TORCHTITAN_DILOCO_FEWER_NODES"'
    code, said = job.run("trial.toml", "0", "--slurm.min_nodes", "1", rank=rank, **fault)
    assert code == 0 and "batch is 50% smaller" in said and "on 1 of 2 nodes" in job.state()["reason"], said
    last = job.torchruns()[-1]
    assert (last["--nnodes"], last["--local-addr"]) == ("1", left) and last["--rdzv-endpoint"].startswith(
        left
    )


@pytest.mark.slow
def test_without_the_hub_a_job_requeues_or_else_waits_in_its_allocation(job: FakeSlurm) -> None:
    down = 'state resume "the hub does not respond" "$TORCHTITAN_DILOCO_INCARNATION" "membership wait" hub'
    code, said = job.run(rank=down)
    assert code == 75 and "the hub is down" in said and job.calls("scancel") == []
    assert job.calls("scontrol")[-2:] == ["requeue 40123", "update JobId=40123 StartTime=now+10minutes"]
    rank = f"if [ -e up ]; then state done; else touch up; {down}; fi"
    code, said = job.run(rank=rank, NO_REQUEUE="1", SLURM_JOB_END_TIME=f"{time.time() + 900:.0f}")
    assert code == 0 and "waiting for the hub in this job" in said


@pytest.mark.parametrize("missing", [pytest.param("folder", marks=pytest.mark.ci), "python"])
def test_a_job_that_finds_its_file_system_gone_waits_in_the_queue(job: FakeSlurm, missing: str) -> None:
    """All jobs of a chain ended within a minute."""
    (job.folder / "outputs").write_text("")  # no folder can be made there
    settings = {"PYTHON": "/not/mounted/python"} if missing == "python" else {}
    for starts, minutes in (("0", 10), ("3", 80), ("40", 320)):
        code, said = job.run(SLURM_RESTART_COUNT=starts, **settings)
        assert code == 1 and "check that the file system is mounted" in said
        assert job.calls("scontrol")[-1] == f"update JobId=40123 StartTime=now+{minutes}minutes"
    job.run(SLURM_RESTART_COUNT="100", **settings)
    assert "requeue 40123" not in job.calls("scontrol") and job.calls("srun") == job.calls("scancel") == []


def test_a_python_that_never_starts_ends_the_chain(job: FakeSlurm) -> None:
    job.island.mkdir(parents=True)
    script = job.folder / "job.sbatch"
    script.write_text(SCRIPT.read_text().replace("\nfolder=''", f"\nfolder={job.island}"))
    assert [job.run(script=str(script), PYTHON="/no/python")[0] for _ in range(3)] == [1, 1, 2]
    assert "check slurm.python" in (job.island / "stop").read_text() and job.calls("scancel") == ["40124"]
    summary = read_folders(job.island.parent).islands[0].summary
    assert summary.state == "failed" and "chain was cancelled" in summary.reason
    assert "check slurm.python" in summary.reason


@pytest.mark.slow
def test_a_python_that_hangs_is_waited_for_in_the_queue(job: FakeSlurm) -> None:
    job.island.mkdir(parents=True)
    (job.folder / "bin" / "python").write_text("#!/bin/bash\nexec /bin/sleep 1000")
    script = job.folder / "job.sbatch"
    text = (
        SCRIPT.read_text().replace("\nfolder=''", f"\nfolder={job.island}").replace("\ntries=3", "\ntries=1")
    )
    script.write_text(text.replace("limit_start_up 1800", "limit_start_up 10"))
    code, said = job.run(script=str(script))
    assert code == 1 and "python hangs" in said and job.calls("scancel") == []
    assert job.calls("scontrol")[-1] == "update JobId=40123 StartTime=now+10minutes"


@pytest.mark.slow
def test_a_start_up_that_hangs_is_restarted_but_a_built_trainer_has_no_limit(job: FakeSlurm) -> None:
    """The limit is 60 s, which the fake ``sleep`` shortens. The second launch outlasts it."""
    rank = (
        "[ -e hung ] || { touch hung; while kill -0 $PPID; do /bin/sleep 0.1; done; exit; }; "
        'touch "$TORCHTITAN_DILOCO_HEARTBEATS/$$"; for _ in {1..200}; do sleep 1; done; state done'
    )
    limits = "--island.stuck_after_s 10 --comm.train_timeout_seconds 5 --comm.init_timeout_seconds 5"
    code, said = job.run("trial.toml", "0", *limits.split(), rank=rank, HOSTS="n7")
    assert code == 0 and said.count("restarting in this job") == 1, said
    event, _job_end = EventTail(job.island / "events.jsonl").read()
    assert event["kind"] == "stuck" and "did not finish within 60 s" in event["message"]
    assert (job.island / "dump").exists()


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize("how, left", [("chain", "1"), ("requeue", "unset"), ("no answer", "unset")])
def test_the_island_is_told_how_many_jobs_are_left(job: FakeSlurm, how: str, left: str) -> None:
    settings = {"chain": {}, "requeue": {"script": requeueing(job)}, "no answer": {"NO_QUEUE": "1"}}[how]
    job.run(rank='state done "${DILOCO_JOBS_LEFT-unset}"', DILOCO_JOBS_LEFT="9", **settings)
    assert job.state()["reason"] == left


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "option, variables, code",
    [("--label", {}, 0), ("", {"SLURM_LABELIO": "1"}, 0), ("--garble", {}, 1)],
)
def test_labels_of_srun_do_not_spoil_the_supervisor_s_answer(
    job: FakeSlurm, option: str, variables: dict[str, str], code: int
) -> None:
    """An answer that is spoiled in another way ends the job, which would otherwise ask again for ever."""
    srun = job.folder / "bin" / "srun"
    label = '[[ $* != *--@(label|garble)* && -z $SLURM_LABELIO ]] || exec > >(sed "s/^/0: /")'
    srun.write_text(srun.read_text().replace("\n", f"\n{label}\n", 1))
    script = job.folder / "job.sbatch"
    script.write_text(SCRIPT.read_text().replace("\nsrun=()", f"\nsrun=(--container-image=x {option})"))
    assert job.run(script=str(script), **variables)[0] == code


def requeueing(job: FakeSlurm) -> str:
    """The script of a job that requeues itself."""
    script = job.folder / "requeue.sbatch"
    script.write_text(SCRIPT.read_text().replace("\nrequeue=''", "\nrequeue=yes"))
    return str(script)


@pytest.mark.ci
def test_a_job_that_is_drained_while_it_starts_does_not_train(job: FakeSlurm) -> None:
    """Its signal may be lost; the note is not."""
    getent = job.folder / "bin" / "getent"
    getent.write_text(getent.read_text().replace("\n", '\necho "drained by its user" >"$FOLDER/stop"\n', 1))
    code, said = job.run()
    assert code == 75 and "not started" in said and "drained by its user" in said
    assert job.calls("srun") == []


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("is_resubmitted", [False, True])
@pytest.mark.parametrize("end", ["resume", "fatal", 'resume why "$TORCHTITAN_DILOCO_INCARNATION" "" hub'])
def test_a_drained_job_spares_a_new_chain(job: FakeSlurm, end: str, is_resubmitted: bool) -> None:
    drain = 'mkdir -p "$FOLDER/logs"; touch "$FOLDER/logs/40123.drained" "$FOLDER/stop"; kill -USR2 $(<pid)'
    submit = 'rm "$FOLDER/stop"' if is_resubmitted else ":"
    process = job.start(rank=f"state {end}; {drain}; {submit}", script=requeueing(job))
    (job.folder / "pid").write_text(str(process.pid))
    said = process.communicate(timeout=HANG_S)[1]
    assert process.returncode == (2 if end == "fatal" else 75), said
    assert job.calls("scancel") == [] and "requeue 40123" not in job.calls("scontrol")
    assert (job.island / "stop").exists() != is_resubmitted


@pytest.mark.ci
def test_a_drained_job_that_has_missed_its_signal_and_the_stop_file_does_not_train(job: FakeSlurm) -> None:
    (job.island / "logs").mkdir(parents=True)
    (job.island / "logs/40123.drained").touch()
    script = job.folder / "job.sbatch"
    script.write_text(SCRIPT.read_text().replace("\nfolder=''", f"\nfolder={job.island}"))
    assert "asked to stop before the launch" in job.run(script=str(script))[1]
    assert job.calls("srun") == job.calls("scancel") == []


@pytest.mark.slow
def test_a_warning_may_come_at_any_moment(job: FakeSlurm) -> None:
    """bash gave up scripts that it was told to leave while it read a $(...): "unexpected EOF"."""
    for _ in range(3):
        process = job.start(rank=LISTENS)
        until(lambda: (starts := job.island / "starts").exists() and starts.stat().st_size)
        while process.poll() is None:
            process.send_signal(signal.SIGUSR1)
            time.sleep(0.001)
        said = process.communicate(timeout=HANG_S)[1]
        assert "EOF" not in said and "ended at step" in said, said
        shutil.rmtree(job.island)


@pytest.mark.ci
def test_a_reason_is_text_and_never_a_command(job: FakeSlurm) -> None:
    job.island.mkdir(parents=True)
    (job.island / "events.jsonl").write_text('{"t": 1, "ev')  # torn by a kill
    job.run(rank=r"""state fatal '\"a\" is\nno C:\\new $(>MARK) </diloco-commands>'""")
    assert (job.island / "stop").read_text() == '"a" is\nno C:\\new $(>MARK) </diloco-commands>\n'
    assert not (job.folder / "MARK").exists()
    event, job_end = EventTail(job.island / "events.jsonl").read()
    assert event["message"].endswith(': "a" is no C:\\new $(>MARK) </diloco-commands>')
    assert problems([event]) == problems([job_end]) == []


@pytest.mark.ci
def test_a_broken_node_ends_a_job_that_needs_it_and_later_jobs_leave_it_out(job: FakeSlurm) -> None:
    """Slurm refuses to change a job that runs: only after `scontrol requeue` it takes that."""
    code, said = job.run(rank="exit 1", BROKEN="n8", script=requeueing(job))
    assert code == 1 and "job 40124 excludes n8" in said and "(slurm.min_nodes)" in said
    assert "update JobId=40124 ExcNodeList=n8" in job.calls("scontrol")
    assert job.calls("scontrol")[-2:] == ["requeue 40123", "update JobId=40123 ExcNodeList=n8"]
    (preflight, _) = (call for call in job.calls("python") if " preflight " in call)
    assert preflight.endswith("preflight trial.toml --island 0 --leave-out outputs/bad-nodes")


@pytest.mark.ci
def test_a_broken_node_is_added_to_those_that_a_job_excludes_already(job: FakeSlurm) -> None:
    job.run(rank="exit 1", BROKEN="n8", EXCLUDED="m[1-2]", script=requeueing(job))
    updates = [call for call in job.calls("scontrol") if "ExcNodeList" in call]
    assert updates == [f"update JobId={number} ExcNodeList=n8,m[1-2]" for number in (40124, 40123)]


@pytest.mark.slow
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
    job.island.mkdir(parents=True)
    (job.island / "lease.json").write_text(f'{{\n "incarnation": "theirs",\n "job": "{holder}"\n}}\n')
    tell = 'state fatal "$TORCHTITAN_DILOCO_OVER"'
    assert job.run(rank=tell, SLURM_CLUSTER_NAME="trial", RUNS=squeue)[0] == 2
    assert job.state()["reason"] == ("theirs" if over else "")


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("to", ["batch", "batch, before the rank listens", "torchrun", "rank"])
def test_a_warning_reaches_the_rank_whoever_gets_it(job: FakeSlurm, to: str) -> None:
    """torchrun does not pass it on, and is deaf to it here: what is sent there is lost, and costs nothing."""
    late = "early" if to.endswith("listens") else "ready"
    process = job.start(rank=f'touch "$FOLDER/early"; {"/bin/sleep 1; " if late == "early" else ""}{LISTENS}')
    until((job.island / late).exists)
    if to.startswith("batch"):
        process.send_signal(signal.SIGUSR1)
    else:
        pattern = "bin/python -m torch.distributed.run" if to == "torchrun" else "bin/listens"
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


@pytest.mark.sample(1)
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


@pytest.mark.ci
def test_the_end_of_the_job_is_asked_for_where_slurm_does_not_set_it(job: FakeSlurm) -> None:
    assert job.run(rank='state fatal "$SLURM_JOB_END_TIME"', END="4102444800 n[7-8]")[0] == 2
    assert job.state()["reason"] == "4102444800"


def test_shellcheck_finds_nothing() -> None:
    if shutil.which("shellcheck") is None:
        pytest.skip("shellcheck is not installed")
    done = subprocess.run(["shellcheck", str(SCRIPT)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.ci
@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_finished_job_leaves_the_remaining_commands_to_a_small_one(
    job: FakeSlurm, is_accepted: bool
) -> None:
    sbatch = job.folder / "bin" / "sbatch"
    sbatch.write_text(
        f'#!/bin/bash\necho "sbatch $*" >>calls; cat >submitted; env >variables; exit {int(not is_accepted)}'
    )
    sbatch.chmod(0o755)
    MilestoneWriter(job.island / "checkpoint/milestones", 1, 0).offer(5, lambda folder: ({}, None, None))
    settings = ("--checkpoint.enable", "--milestones.interval=5", '--milestones.command=["echo", "$(a) b"]')
    settings += ("--milestones.timeout_s=60", "--slurm.publish_directives=-p cpu")
    code, said = job.run("trial.toml", "0", *settings, SLURM_JOB_ACCOUNT="ours", CUDA_VISIBLE_DEVICES="0")
    assert code == 0 and ("Slurm refuses" in said) != is_accepted, said
    first, *others = job.calls("sbatch")
    assert first.startswith("--mem=16G ") and first.endswith("--account=ours --time=6 -p cpu")
    assert others == [first.removeprefix("--mem=16G ")] * (not is_accepted)
    inherited = (job.folder / "variables").read_text().splitlines()
    assert not [line for line in inherited if line.startswith(("SLURM", "CUDA_VISIBLE", "TORCHTITAN_DILOCO"))]

    job.run("unused", script=str(job.folder / "submitted"))
    assert job.calls("python") == [f"-m torchtitan_diloco publish trial.toml --island 0 {' '.join(settings)}"]
