"""Keep the job in the queue that trains an island in gaps of the schedule, while its chain waits.

The job has no place in the queue to lose, so an edit replaces it. ``slurm/island.sbatch`` keeps it apart from the chain.
"""

from collections.abc import Callable
from pathlib import Path

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.job import GAP, Job
from torchtitan_diloco.slurm.queue import jobs_near
from torchtitan_diloco.slurm.queued_scripts import spares_successors
from torchtitan_diloco.store.folder import JobFile, LogPaths


def match_gap_job(
    job: Job, script: str, logs: Path, say: Callable[[str], None], warn: Callable[[str], None]
) -> None:
    """Give the chain of ``job`` one gap job with ``script``, or none if that is empty. Raises UserError."""
    near = jobs_near(run_folder(job.config), job.config.island.id)
    gap_jobs = [each for each in near if each.name == job.name + GAP]
    is_queued = False
    for each in gap_jobs:
        if spares_successors(logs, each):
            continue
        if script and client.script_of(each) == script and not is_queued and each.state != "COMPLETING":
            is_queued = True
        else:
            _retire(each, logs, warn)
    if is_queued or not script:
        return
    # Each would otherwise start only to find the other job, and leave.
    waits = [f"afterany:{each.number}" for each in near if each.name == job.name and each.is_running]
    waits += ["singleton"] * bool(gap_jobs)
    try:
        number = client.submit(script, *([f"--dependency={','.join(waits)}"] if waits else []))
    except UserError as refused:
        warn(f"the chain is queued, but no job for gaps (slurm.backfill): {refused}")
    else:
        say(f"job {number} trains in gaps of the schedule while the chain waits")


def _retire(job: Queued, logs: Path, warn: Callable[[str], None]) -> None:
    """Cancel a gap job, or let it end without a requeue if it is running."""
    try:
        LogPaths(logs).job_file(job.number, JobFile.DRAINED).touch()
    except OSError as error:
        raise unwritable(logs, error) from None
    if job.is_running:
        warn(
            f"job {job.number} keeps its settings until the end of its gap; to change that now, run `slurm drain` "
            "and submit again"
        )
    elif job.state == "PENDING":
        client.cancel_pending([job])
    else:
        client.cancel([job])
