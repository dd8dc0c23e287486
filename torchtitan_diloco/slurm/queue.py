"""Find a run's jobs in the queue, also on another cluster of the site, or submitted from another folder."""

import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.job import GAP, job_name
from torchtitan_diloco.slurm.queued_scripts import joins_same_run, read_text
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_name

_NAME = re.compile(r"(?P<run>.*)-[0-9a-f]{6}-island-(?P<island>\d+)")
_FILE = re.compile(r"^# Island \d+ of .*?, from (.*)\. By hand:$", re.MULTILINE)
_FOLDER = re.compile(r"^folder=(.+)", re.MULTILINE)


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
    with suppress(OSError):
        if written := _FILE.search(script):
            return (folder / written[1]).samefile(file)
    return False
