"""The job script keeps the gap job apart from the chain, and never harms the chain. See also tests/slurm/test_backfill.py."""

import signal
import time
from pathlib import Path

import pytest

from tests.helpers.fake_slurm import FakeSlurm
from tests.helpers.timeouts import HANG_S, until
from tests.unit.slurm.test_island_sbatch import requeueing
from torchtitan_diloco.slurm.script import TEMPLATE

GAP = {
    "SLURM_JOB_NAME": "trial-island-0-gap",
    "SLURM_JOB_PARTITION": "gpu",
    "backfill_s": "345600 1800",
    "backfill_time": "TimeLimit=4-00:00:00",
}
SAVES = "saved 5; state resume $DILOCO_JOBS_LEFT"


def queue(folder: Path, chain: str, gap: str = "") -> FakeSlurm:
    (folder / "chain-jobs").write_text(chain)
    (folder / "gap-jobs").write_text(gap)
    return FakeSlurm(folder)


def in_gap(job: FakeSlurm, **settings: str) -> tuple[int, str]:
    return job.run(SLURM_JOB_END_TIME=str(int(time.time()) + 3600), **GAP, **settings)


def updates(job: FakeSlurm) -> list[str]:
    return [call.removeprefix("update JobId=") for call in job.calls("scontrol") if call.startswith("update")]


@pytest.mark.parametrize(
    "chain, settings, update, cancelled",
    [
        ("7 RUNNING\n8 PENDING\n", {}, ["40123 Dependency=afterany:7"], []),
        ("7 CONFIGURING\n", {"REFUSED": "Dependency"}, ["40123 Dependency=afterany:7"], ["40123"]),
        ("7 PENDING\n", {"NO_QUEUE": "1"}, ["40123 StartTime=now+10minutes"], []),
        ("7 COMPLETING\n", {}, ["40123 StartTime=now+10minutes"], []),  # after a plain scancel
        ("", {}, [], []),
    ],
)
def test_the_gap_job_trains_only_while_the_chain_waits(tmp_path, chain, settings, update, cancelled):
    job = queue(tmp_path, chain)
    assert in_gap(job, **settings)[0] == 75 and job.calls("python") == []
    assert updates(job)[-1:] == update and job.calls("scancel") == cancelled


@pytest.mark.ci
@pytest.mark.parametrize("refused, limit", [("nothing", "4-00:00:00"), ("4-00:00:00", "1-00:00:00")])
def test_the_gap_job_asks_again_for_as_much_time_as_slurm_allows(tmp_path, refused, limit):
    job = queue(tmp_path, "7 PENDING\n8 PENDING\n")
    assert in_gap(job, rank=SAVES, REFUSED=refused)[0] == 75
    assert updates(job)[-1] == f"40123 TimeLimit={limit}" and job.state()["reason"] == "2"
    assert all(update.startswith("40123 ") for update in updates(job)) and job.calls("scancel") == []


@pytest.mark.ci
@pytest.mark.parametrize("end, code, cancelled", [("done", 0, ["7 8"]), ("fatal", 2, [])])
def test_the_gap_job_cancels_the_chain_only_at_the_runs_end(tmp_path, end, code, cancelled):
    job = queue(tmp_path, "7 PENDING\n8 PENDING\n")
    assert in_gap(job, rank=f"state {end}")[0] == code
    assert job.calls("scancel") == cancelled and not (job.island / "stop").exists()


@pytest.mark.ci
def test_a_displaced_gap_job_saves_and_requeues_itself(tmp_path):
    job = queue(tmp_path, "7 PENDING\n")
    process = job.start(rank="exec listens", **GAP, script=requeueing(job))
    until((job.island / "ready").exists, "the rank")
    process.send_signal(signal.SIGURG)
    said = process.communicate(timeout=HANG_S)[1]
    assert process.returncode == 75 and "ended at step 5" in said and "requeue 40123" in job.calls("scontrol")


@pytest.mark.ci
@pytest.mark.parametrize("others, cancelled", [("8 PENDING\n", []), ("", ["9"])])
def test_a_job_of_the_chain_displaces_the_gap_job_and_the_last_cancels_it(tmp_path, others, cancelled):
    job = queue(tmp_path, f"40123 RUNNING\n{others}", gap="9 RUNNING\n")
    assert job.run(rank='saved 5; state resume "$(<gap-jobs)"')[0] == 75
    assert job.state()["reason"] == "9 COMPLETING" and updates(job) == ["9 Dependency=afterany:40123"]
    assert job.calls("scancel") == ["--batch --signal=URG 9", *cancelled]


def ends_at_third_pause(job: FakeSlurm, file: str) -> None:
    """Make the completing job in that list end once the script has paused three times."""
    script = (
        f'echo >>pauses; [ "$(wc -l <pauses)" != 3 ] || sed -i /COMPLETING/d {file}; exec /bin/sleep 0.01'
    )
    (job.folder / "bin" / "sleep").write_text(f"#!/bin/bash\n{script}\n")


@pytest.mark.ci
def test_neither_side_trains_while_a_cancelled_job_of_the_other_may_be_saving(tmp_path):
    rank = 'saved 5; state resume "$(cat *-jobs | grep -c COMPLETING)"'
    for side in ("chain", "gap"):
        (tmp_path / side).mkdir()
    job = queue(tmp_path / "chain", "40123 RUNNING\n", gap="9 COMPLETING\n")
    ends_at_third_pause(job, "gap-jobs")
    assert job.run(rank=rank)[0] == 75 and job.state()["reason"] == "0"
    job = queue(tmp_path / "gap", "7 COMPLETING\n8 PENDING\n")
    ends_at_third_pause(job, "chain-jobs")
    assert in_gap(job, rank=rank)[0] == 75 and job.state()["reason"] == "0"


def test_a_gap_job_without_python_does_not_use_up_the_chains_tries(tmp_path):
    job = queue(tmp_path, "7 PENDING\n")
    job.island.mkdir(parents=True)
    script = tmp_path / "knows-its-folder.sbatch"
    script.write_text(TEMPLATE.read_text().replace("\nfolder=''", f"\nfolder={job.island}"))
    for _ in range(2):
        in_gap(job, script=str(script), REAL_PYTHON="false")
    job.run(script=str(script), REAL_PYTHON="false")
    assert "requeue 40123" in job.calls("scontrol") and not (job.island / "stop").exists()


@pytest.mark.ci
def test_a_job_of_the_chain_that_requeues_itself_releases_the_gap_job(tmp_path):
    job = queue(tmp_path, "40123 RUNNING\n", gap="9 PENDING\n")
    assert job.run(rank=SAVES, script=requeueing(job))[0] == 75
    assert updates(job)[-1] == "9 Dependency=" and job.calls("scancel") == []
