"""Fatal errors end a job chain with a reason; recoverable jobs requeue themselves."""

from pathlib import Path

from tests.slurm.login_node import ALONE, LoginNode
from tests.slurm.ordinary_user import hand_over

DAMAGED = """#!/bin/bash
[ -e {mark} ] || echo "$SLURMD_NODENAME" >{mark}
[ "$(<{mark})" != "$SLURMD_NODENAME" ] || damaged=Yes
rows="<remapped_rows><remapped_row_pending>$damaged</remapped_row_pending></remapped_rows>"
echo "<nvidia_smi_log><gpu>$rows</gpu></nvidia_smi_log>"
"""


def test_a_bad_data_path_ends_the_chain_with_the_reason(login: LoginNode) -> None:
    """After some tries, since it may only not be mounted."""
    settings = ("--data.sources", '[{"path": "nowhere"}]', "--slurm.tries", "2")
    login("mkdir", "-p", "nowhere")  # `slurm submit` takes it for a copy that has begun
    jobs = login.submit("bad-data", *settings, chain=3)
    run = login.run("bad-data")
    assert run.end_of(jobs[0]) == ("FAILED", "2:0")
    run.hurry(jobs[1])
    assert run.end_of(jobs[1]) == ("FAILED", "2:0")
    assert run.end_of(jobs[2])[0] == "CANCELLED"
    reason = (run.island(0) / "stop").read_text()
    assert reason.count("data.sources.path: ") == 1 and "nowhere" in reason
    said = login.slurm("status", "bad-data")
    assert said.startswith("island 0: fatal, step 0 (") and "nowhere" in said

    # Whoever submits it again by hand is told; `slurm submit` clears the way.
    assert run.end_of(login.sbatch("bad-data", *settings)) == ("FAILED", "75:0")
    (again,) = login.submit("bad-data", *settings)
    assert not (run.island(0) / "stop").exists()
    login.cluster("scancel", str(again))


def test_a_python_that_does_not_start_ends_the_chain(login: LoginNode) -> None:
    """After some tries, since it may only not be mounted."""
    first, second = login.submit(
        "no-python", "--slurm.python", "/nowhere/python", "--slurm.tries", "2", chain=2
    )
    run = login.run("no-python")
    run.hurry(first)
    assert run.end_of(first) == ("FAILED", "2:0") and run.end_of(second)[0] == "CANCELLED"
    assert "check slurm.python" in (run.island(0) / "stop").read_text()
    assert "/nowhere/python: No such file or directory" in run.log(first)


def test_a_chain_is_not_used_up_while_its_folder_or_the_others_are_away(login: LoginNode) -> None:
    """Slurm itself would end job after job whose log it cannot open; and each would wait for a Lighthouse in vain."""
    alone = ("--semi_sync.method", "diloco", "--lighthouse.address", "http://127.0.0.1:9")
    held = ("--slurm.directives=--hold", "--lighthouse.patience_s", "1", "--slurm.time", "1:00:00")
    first, second = login.submit("away", *alone, *held, chain=2)
    run, cluster = login.run("away"), login.cluster
    outputs = run.path.parent
    outputs.rename(outputs.with_name("unmounted"))
    cluster("scontrol", "release", str(first))
    run.hurry(first)  # and is there once more too early
    cluster.until(lambda: cluster.job(first)["Restarts"] == "2")
    outputs.with_name("unmounted").rename(outputs)
    assert "cannot write the run's file" in next(login.folder.glob(f"away-*-{first}.log")).read_text()
    run.hurry(first)
    cluster.until(lambda: cluster.job(first)["Restarts"] == "3")
    assert run.state(0)["phase"] == "membership wait"
    assert "no Lighthouse answers there" in run.log(first)
    cluster.until(lambda: cluster.jobs() == {first: "PENDING", second: "PENDING"})
    login.slurm("cancel", "away")


def test_a_job_that_requeues_itself_or_is_requeued_resumes(login: LoginNode) -> None:
    (job,) = login.submit("requeue", "--slurm.requeue", "--training.steps", "30")
    run, cluster = login.run("requeue"), login.cluster
    commands = (("scancel", "--batch", "--signal=USR1"), ("scontrol", "requeue"))
    for starts, command in enumerate(commands, 1):
        cluster.until(
            lambda starts=starts: len(run.incarnations(0)) == starts and run.reached(job) >= 3 * starts
        )
        cluster(*command, str(job))
    assert run.end_of(job) == ("COMPLETED", "0:0")
    assert cluster.job(job)["Restarts"] == "2" and len(run.incarnations(0)) == 3
    assert run.steps(job) == list(range(1, 31))
    assert run.log(job).count("timeouts:") == 3  # the logs of earlier starts are still there


def test_a_node_with_a_damaged_gpu_is_left_out_by_the_jobs_that_follow(
    login: LoginNode, tmp_path: Path
) -> None:
    """The first that is asked says that it has one."""
    smi = tmp_path / "nvidia-smi"
    smi.write_text(DAMAGED.format(mark=tmp_path / "mark"))
    smi.chmod(0o755)
    hand_over(tmp_path)
    setup = ("--slurm.setup", f'["export PATH={tmp_path}:$PATH"]')
    first, second, third = login.submit("damaged", *setup, chain=3)
    run, cluster = login.run("damaged"), login.cluster
    assert run.end_of(first) == ("FAILED", "1:0")
    node = (tmp_path / "mark").read_text().strip()
    assert f"job {second} excludes {node}" in run.log(first) and "GPU 0: damaged memory" in run.log(first)
    assert cluster.job(third)["ExcNodeList"] == node
    cluster.until(lambda: cluster.jobs()[second] == "RUNNING")
    assert cluster.job(second)["NodeList"] != node
    login.slurm("cancel", "damaged")
    (login.folder / "outputs" / "bad-nodes" / node).unlink()


def test_a_faulty_node_and_a_node_that_the_user_avoids_are_both_excluded(
    login: LoginNode, tmp_path: Path
) -> None:
    smi = tmp_path / "nvidia-smi"
    smi.write_text(DAMAGED.format(mark=tmp_path / "mark"))
    smi.chmod(0o755)
    hand_over(tmp_path)
    cluster, run = login.cluster, login.run("avoided")
    avoided, faulty = cluster.nodes
    settings = (
        "--slurm.setup",
        f'["export PATH={tmp_path}:$PATH"]',
        f"--slurm.directives=--exclude={avoided}",
    )
    first, second = login.submit("avoided", *settings, chain=2)
    assert run.end_of(first) == ("FAILED", "1:0")
    assert cluster.job(second)["ExcNodeList"] == f"{faulty},{avoided}"
    login.slurm("cancel", "avoided")
    script = login.slurm("submit", "trial.toml", "--site=trial", "--island=0", "--dry-run", *ALONE, *settings)
    (login.folder / "outputs" / "bad-nodes" / faulty).unlink()
    assert f"#SBATCH --exclude={avoided},{faulty}\n\n" in script
