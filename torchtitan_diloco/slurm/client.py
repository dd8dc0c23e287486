"""All calls to Slurm's commands, except those of the job script.

A site may hide partitions and print banners, a user's profile may set defaults for each command, and a job may end at any
moment. None of that must change what a call sees or does.
"""

import os
import re
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torchtitan_diloco.errors import Finding, UserError

LONGEST_S = 120.0
"""A busy controller may take a minute to answer."""
POLL_S = 5
MOST_POLLS = 18
"""A new job has a minute and a half to appear, because some sites answer squeue from a cache."""

AWAY = re.compile(
    r"unable to contact slurm|timed out|zero bytes were transmitted|connection refused", re.IGNORECASE
)
"""Messages that indicate an unreachable controller (slurm/src/common/slurm_errno.c)."""
_ROW = re.compile(r"([0-9]+)\|(.*)\|([A-Z_]+)\|([^|]*)\|([^|]*)\|([^|]*)")
"""A job in the output of squeue. Its name may hold any character."""
_SUBMITTED = re.compile(r"^(?:Submitted batch job )?([0-9]+)(?:;\S+| on cluster \S+)?\s*$", re.MULTILINE)
"""The answer of sbatch. A site's wrapper may drop --parsable."""
_CLUSTERS = re.compile(r"^#SBATCH (?:--clusters?[= ]|-M)\s*(\S+)", re.MULTILINE)
_DEFAULTS = ("SQUEUE_", "SCANCEL_", "SCONTROL_")
_SUBJECTS = {
    "timelimit": "time",
    **dict.fromkeys(("mem-per-node", "mem-per-cpu", "mem-per-gpu"), "mem"),
    **dict.fromkeys(("gpus-per-node", "gpus-per-socket", "gpus-per-task"), "gpus"),
    "cpus-per-gpu": "cpus-per-task",
}


class Refused(UserError):
    """Slurm rejected the request."""


@dataclass(frozen=True, slots=True)
class Queued:
    """An unfinished job as reported by ``squeue``.

    Attributes:
        left: Remaining walltime.
        why: Reason the job is pending.
        start: Start time, or "N/A".
        cluster: The value of ``--clusters`` under which it was found.
    """

    number: int
    name: str
    state: str
    left: str
    why: str
    start: str
    cluster: str = ""

    @property
    def is_running(self) -> bool:
        """Whether the job has nodes and has not ended. It may be suspended, or still being prepared."""
        return self.state not in ("PENDING", "COMPLETING")


def submit(script: str, *options: str) -> int:
    """Submit a script and return the job id. Raise UserError with Slurm's message on failure."""
    require_one_cluster(script)
    printed = _call(["sbatch", "--parsable", *options], script, for_script(script)).stdout
    if not (numbers := _SUBMITTED.findall(printed)):
        raise UserError(
            Finding(
                f"sbatch printed no job id, but: {' '.join(printed.split()) or 'nothing'}",
                "look for the job with `squeue --all --me` before you submit again",
            )
        )
    return int(numbers[-1])


def submit_visible(script: str, *options: str) -> Queued:
    """Submit a script, and return the job as ``squeue`` shows it. Raises as `submit` and `await_visible` do."""
    return await_visible(submit(script, *options), cluster_of(script))


def await_visible(number: int, cluster: str) -> Queued:
    """Return a new job as ``squeue`` shows it. Raises UserError.

    A job that stays invisible is cancelled, because no command could stop it later, and each would add another.
    """
    for _ in range(MOST_POLLS):
        if job := find(number, cluster):
            return job
        time.sleep(POLL_S)
    with suppress(Refused):
        _call(["scancel", *_on(cluster), str(number)])
    raise UserError(
        Finding(
            f"sbatch accepted job {number}, but `squeue --all --me` does not show it, so it was cancelled",
            "if the site sends jobs to another cluster, add --clusters=NAME to slurm.directives",
        )
    )


def try_out(script: str) -> str:
    """Return the start time and nodes estimated by ``sbatch --test-only``. Raises as `submit` does."""
    require_one_cluster(script)
    lines = _call(["sbatch", "--test-only"], script, for_script(script)).stderr.strip().splitlines()
    estimates = [line for line in lines if " to start at " in line]
    return "\n".join(estimates or lines).removeprefix("sbatch: ")


def queued(cluster: str, *options: str) -> list[Queued]:
    """Return the user's unfinished jobs in all partitions, oldest first. ``cluster`` is a value of ``--clusters``."""
    # The id, because $USER is another user's after `su`. Without --all, a hidden partition shows no jobs.
    selection = [*_on(cluster), "--all", "--user", str(os.getuid()), *options]
    # Only with its header does squeue name each row's cluster, and two clusters may use the same job id.
    printed = _call(["squeue", *selection, "--format", "%A|%j|%T|%L|%r|%S"]).stdout
    names_clusters = cluster or os.environ.get("SLURM_CLUSTERS")
    jobs = []
    for line in printed.split("\n"):
        if names_clusters and line.startswith("CLUSTER: "):
            cluster = line.removeprefix("CLUSTER: ")
        elif row := _ROW.fullmatch(line):
            number, name, state, left, why, start = row.groups()
            jobs.append(Queued(int(number), name, state, left, why, start, cluster))
    return sorted(jobs, key=lambda job: job.number)


def find(number: int, cluster: str = "") -> Queued | None:
    """Return one of the user's jobs, even if it has just ended."""
    return next((job for job in queued(cluster, "--states=all") if job.number == number), None)


def working_directory(job: Queued) -> str:
    """Return the folder in which a job starts; "" if Slurm has forgotten the job."""
    with suppress(Refused):
        printed = _call(
            ["squeue", *_on(job.cluster), "--noheader", f"--jobs={job.number}", "--format", "%A|%Z"]
        )
        if row := re.search(rf"^{job.number}\|(.*)", printed.stdout, re.MULTILINE):
            return row[1]
    return ""


def script_of(job: Queued) -> str:
    """Return the script with which a job was submitted; "" if Slurm does not show it."""
    try:
        printed = _call(["scontrol", *_on(job.cluster), "write", "batch_script", str(job.number), "-"]).stdout
    except Refused:
        return ""
    begin = re.search("^#!", printed, re.MULTILINE)
    return printed[begin.start() :] if begin else ""


def update(job: Queued, *changes: str) -> bool:
    """Change a pending job by ``FIELD=VALUE``, and return whether Slurm allows that."""
    try:
        _call(["scontrol", *_on(job.cluster), "update", f"JobId={job.number}", *changes])
    except Refused:
        return False
    return True


def cancel(jobs: Iterable[Queued]) -> None:
    """Cancel jobs. Running jobs get the site's grace period to save."""
    _scancel(jobs, [], lambda job: job.state != "COMPLETING")


def cancel_pending(jobs: Iterable[Queued]) -> None:
    """Cancel jobs unless they have started. The last goes first, or each would release the next."""
    _scancel(list(jobs)[::-1], ["--state=PENDING"], lambda job: job.state == "PENDING")


def signal_script(jobs: Iterable[Queued], signal: str) -> None:
    """Send a signal to the batch scripts alone. A job that Slurm is still preparing has none, which is no error."""
    has_script = ("RUNNING", "SUSPENDED", "STOPPED")
    _scancel(jobs, ["--batch", f"--signal={signal}"], lambda job: job.state in has_script)


def cluster_of(script: str) -> str:
    """Return the value of ``--clusters`` with which a script is submitted; "" for the default cluster."""
    given = _CLUSTERS.findall(script.partition("\n\n")[0])
    return given[-1] if given else os.environ.get("SBATCH_CLUSTERS") or os.environ.get("SLURM_CLUSTERS", "")


def require_one_cluster(script: str) -> None:
    """Raise UserError for a list of clusters. sbatch would choose for each job, and `singleton` holds only in one."""
    clusters = cluster_of(script).strip("'\"")
    if "," in clusters or clusters.lower() == "all":
        raise UserError(
            Finding(
                f"--clusters={clusters} (from a directive, SBATCH_CLUSTERS or SLURM_CLUSTERS) would spread an island's "
                "jobs over several clusters, where two could run at once",
                "name one cluster, with --clusters=NAME in slurm.directives",
            )
        )


def lacks_accounts(cluster: str) -> bool:
    """Return whether the cluster is known to have no accounting database."""
    with suppress(Refused):
        printed = _call(["scontrol", *_on(cluster), "show", "config"]).stdout
        if storage := re.search(r"^AccountingStorageType\s*=(.*)", printed, re.MULTILINE):
            return "slurmdbd" not in storage[1]
    return False


def for_script(script: str, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return ``environment`` without the SBATCH_* variables that would override the script's directives or break a chain.

    Inside a job, also drop that job's SLURM_* variables, because srun rejects some combinations of them.
    """
    given = {"wait", "array-inx"}
    for option, value in re.findall(r"^#SBATCH --([a-z-]+)(.*)", script, re.MULTILINE):
        given |= _subjects(option, value)
    if _CLUSTERS.search(script):
        given.add("clusters")

    def counts(name: str) -> bool:
        kind, _, rest = name.partition("_")
        if kind == "SBATCH" or name == "SLURM_CLUSTERS":
            return given.isdisjoint(_subjects(rest.lower().replace("_", "-"), environment[name]))
        return kind != "SLURM" or "SLURM_JOB_ID" not in environment or rest == "CONF"

    return {name: value for name, value in environment.items() if counts(name)}


def without_defaults() -> dict[str, str]:
    """Return the environment without the variables that filter or format what squeue, scancel and scontrol see."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(_DEFAULTS)}
    return kept | {"SLURM_TIME_FORMAT": "standard"}


def _subjects(option: str, value: str) -> set[str]:
    """Name what an option or a variable of sbatch sets. Those that override or exclude each other share a name."""
    option = option.removeprefix("no-")
    if option == "gres" and re.search(r"\bgpu\b", value):
        return {"gres", "gpus"}
    return {_SUBJECTS.get(option, option)}


def _on(cluster: str) -> list[str]:
    return [f"--clusters={cluster}"] if cluster else []


def _scancel(jobs: Iterable[Queued], options: Sequence[str], is_missed: Callable[[Queued], bool]) -> None:
    """Call scancel. It fails for a job that has ended meanwhile, so that is an error only if a job ``is_missed``."""
    numbers: dict[str, list[int]] = {}
    for job in jobs:
        numbers.setdefault(job.cluster, []).append(job.number)
    for cluster, own in numbers.items():
        try:
            _call(["scancel", *_on(cluster), *options, *map(str, own)])
        except Refused:
            # The others may not have been tried, so each that is left gets a call of its own.
            missed = [job for job in queued(cluster) if job.number in own and is_missed(job)]
            if missed and len(own) == 1:
                raise
            for job in missed:
                _scancel([job], options, is_missed)


def _call(
    command: list[str], given: str = "", environment: Mapping[str, str] | None = None
) -> "subprocess.CompletedProcess[str]":
    try:
        done = subprocess.run(
            command,
            input=given,
            env=without_defaults() if environment is None else environment,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            timeout=LONGEST_S,
            check=False,
        )
    except FileNotFoundError:
        raise UserError(
            Finding(
                f"{command[0]} is not found",
                "run this on a login node of the site, or `slurm submit --dry-run` anywhere",
            )
        ) from None
    except subprocess.TimeoutExpired:
        raise UserError(
            Finding(f"{command[0]} did not respond within {LONGEST_S:g} s", "try again later")
        ) from None
    if done.returncode != 0:
        message = " ".join(done.stderr.split()) or f"exit code {done.returncode}"
        if AWAY.search(message):
            raise UserError(
                Finding(f"{command[0]} cannot reach Slurm ({message})", "try again later, or ask the site")
            )
        raise Refused(
            f"{command[0]} failed: {message.removeprefix(f'{command[0]}: ').removeprefix('error: ')}"
        )
    return done
