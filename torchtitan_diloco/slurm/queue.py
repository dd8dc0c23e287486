"""Find and stop a run's jobs in the queue, and keep each island's gap job there.

The jobs may be on another cluster of the site, or have been submitted from another folder.
"""

import re
import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.job import GAP, PREPARE, Job, job_name
from torchtitan_diloco.slurm.queued_scripts import joins_same_run, read_text, spares_successors
from torchtitan_diloco.store.folder import IslandPaths, JobFile, LogPaths, RunPaths, island_name

_NAME = re.compile(r"(?P<run>.*)-[0-9a-f]{6}-island-(?P<island>\d+)")
_FILE = re.compile(r"^# Island \d+ of .*?, from (.*)\. By hand:$", re.MULTILINE)
_FOLDER = re.compile(r"^folder=(.+)", re.MULTILINE)

NEVER_SATISFIED = "DependencyNeverSatisfied"
"""The reason of a job that has waited for a failed preparation."""
POLL_S = 5
MOST_POLLS = 18
"""Reads of the queue while jobs stop. They take a minute and a half, because some sites answer squeue from a cache."""


def jobs_near(run: Path, island: int | None, cluster: str = "") -> list[Queued]:
    """Return the user's jobs on the default cluster, on ``cluster``, and on those that ``island`` has noted.

    An ``island`` of None stands for all of the run's islands. Raises UserError if a cluster does not answer.
    """
    by_id = RunPaths(run).island_files(IslandPaths.clusters)
    files = [file for number, file in by_id.items() if island in (None, number)]
    noted = {name: file for file in files for name in read_text(file).split() if name != cluster}
    found = [job for name in dict.fromkeys(["", cluster]) for job in client.queued(name)]
    for name, file in noted.items():
        try:
            found += client.queued(name)
        except UserError as error:
            raise UserError(
                f"{file} names the cluster {name}, whose jobs cannot be listed ({error}); if the island has no "
                "jobs there, delete that line"
            ) from None
    # One of the names may be that of the default cluster.
    named = {(job.number, job.name) for job in found if job.cluster}
    distinct = {(job.number, job.cluster): job for job in found}.values()
    return [job for job in distinct if job.cluster or (job.number, job.name) not in named]


def note_clusters(island: Path, clusters: Iterable[str]) -> None:
    """Record where the island has jobs, for the commands that know only its folder. Raises OSError."""
    if names := sorted(set(clusters) - {""}):
        IslandPaths(island).clusters.write_text("\n".join([*names, ""]))
    else:
        IslandPaths(island).clusters.unlink(missing_ok=True)


def by_island(run: Path, jobs: Iterable[Queued]) -> dict[int, list[Queued]]:
    """Return the jobs of the run in the folder ``run``, by island. They include the gap jobs."""
    prefix = job_name(run, "")
    found: dict[int, list[Queued]] = {}
    for job in jobs:
        island = job.name.removeprefix(prefix).removesuffix(GAP)
        if job.name.startswith(prefix) and island.isdecimal():
            found.setdefault(int(island), []).append(job)
    return found


def preparation_jobs(run: Path, island: int, cluster: str = "", ending: str = PREPARE) -> list[Queued]:
    """Return the island's job of `data prepare --submit`, or the tasks of its array. Raises as `jobs_near` does."""
    name = job_name(run, island) + ending
    # A completing job may have been replaced, and no chain must wait for its success.
    return [job for job in jobs_near(run, island, cluster) if job.name == name and job.state != "COMPLETING"]


def other_folders(run: Path, file: Path, island: int | None, script: str = "") -> list[Path]:
    """Return the other working directories from which this run has jobs in the queue.

    A relative ``job.dump_folder`` gives the run another folder and another job name in each of them. Two projects may
    use the same ``job.name``, so a job must also have been submitted beside ``file`` or with it, or join the same run as
    ``script``.

    Args:
        run: The run folder as it is written.
        island: As for `jobs_near`.
    """
    own = job_name(run, "")
    last_jobs = {job.name: job for job in jobs_near(run, island, client.cluster_of(script))}
    beside = file.absolute().parent
    found = []
    for name, job in last_jobs.items():
        parts = _NAME.fullmatch(name)
        if not parts or name.startswith(own) or not own.startswith(f"{parts['run']}-"):
            continue
        if name.startswith(job_name(beside / run, "")):
            found.append(beside.resolve())
            continue
        theirs = client.script_of(job)
        if _FOLDER.findall(theirs)[:1] != [shlex.quote(str(run / island_name(parts["island"])))]:
            continue
        folder = client.working_directory(job)
        if folder and (_comes_from(theirs, Path(folder), file) or joins_same_run(theirs, script)):
            found.append(Path(folder))
    return list(dict.fromkeys(found))


def _comes_from(script: str, folder: Path, file: Path) -> bool:
    """Return whether a script that was submitted in ``folder`` was rendered from ``file``."""
    with suppress(OSError):  # their file may be gone or unreadable
        if written := _FILE.search(script):
            return (folder / written[1]).samefile(file)
    return False


def stop_island(
    run: Path, island: int, jobs: Sequence[Queued], stop: Callable[[Sequence[Queued]], None]
) -> tuple[int, int]:
    """Cancel an island's pending ``jobs``, call ``stop`` with the running ones, and return the numbers of both.

    Jobs may start, end or requeue themselves meanwhile, so the queue is read again until it shows no other job. Raises
    UserError if one remains.
    """
    stopped: set[int] = set()
    cancelled: set[int] = set()
    for poll in range(MOST_POLLS):
        waiting = [job for job in jobs if job.state == "PENDING"]
        client.cancel_pending(waiting)  # first, or the next one would start
        # A completing job takes no signal, but may have requeued itself.
        client.cancel(job for job in jobs if job.state == "COMPLETING")
        running = [job for job in jobs if job.is_running and job.number not in stopped]
        if running:
            stop(running)
        stopped.update(job.number for job in running)
        cancelled.update(job.number for job in waiting)
        time.sleep(POLL_S if poll else 0)
        jobs = by_island(run, jobs_near(run, island)).get(island, [])
        left = [
            job for job in jobs if job.state == "PENDING" or (job.is_running and job.number not in stopped)
        ]
        if not left:
            return len(stopped), len(cancelled - stopped)
    numbers = " ".join(str(job.number) for job in left)
    raise UserError(
        f"island {island} still has jobs after scancel; repeat the command, or run `scancel {numbers}`"
    )


def match_gap_job(
    job: Job,
    script: str,
    logs: Path,
    say: Callable[[str], None],
    warn: Callable[[str], None],
    after: Sequence[str] = (),
) -> None:
    """Give the chain of ``job`` one gap job with ``script``, or none if that is empty. Raises UserError.

    That job trains the island in gaps of the schedule while the chain waits, and ``slurm/island.sbatch`` keeps the two
    apart. It has no place in the queue to lose, so an edit replaces it. ``after`` has further dependencies.
    """
    near = jobs_near(run_folder(job.config), job.config.island.id)
    gap_jobs = [each for each in near if each.name == job.name + GAP]
    is_queued = False
    for each in gap_jobs:
        if spares_successors(logs, each):
            continue
        is_stale = each.state == "PENDING" and (bool(after) or each.why == NEVER_SATISFIED)
        can_stay = each.state != "COMPLETING" and not (is_queued or is_stale)
        if script and can_stay and client.script_of(each) == script:
            is_queued = True
        else:
            _retire(each, logs, warn)
    if is_queued or not script:
        return
    # Each would otherwise start only to find the other job, and leave.
    waits = [f"afterany:{each.number}" for each in near if each.name == job.name and each.is_running]
    waits += after
    if gap_jobs:
        waits.append("singleton")
    dependency = [f"--dependency={','.join(waits)}"] if waits else []
    try:
        number = client.submit(script, *dependency)
    except UserError as refused:
        warn(f"the chain is queued, but no job for gaps (slurm.backfill): {refused}")
    else:
        say(f"job {number} trains in gaps of the schedule while the chain waits")


def _retire(job: Queued, logs: Path, warn: Callable[[str], None]) -> None:
    """Cancel a gap job, or let it end without a requeue if it is running."""
    with writing_to(logs):
        LogPaths(logs).job_file(job.number, JobFile.DRAINED).touch()
    if job.is_running:
        warn(
            f"job {job.number} keeps its settings until the end of its gap; to change that now, run `slurm drain` "
            "and submit again"
        )
    elif job.state == "PENDING":
        client.cancel_pending([job])
    else:
        client.cancel([job])
