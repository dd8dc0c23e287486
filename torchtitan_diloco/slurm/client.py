"""All calls to Slurm's commands."""

import getpass
import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from torchtitan_diloco.errors import Finding, UserError

LONGEST_S = 120.0
"""A busy controller may take a minute to answer."""

AWAY = re.compile(
    r"unable to contact slurm|timed out|zero bytes were transmitted|connection refused", re.IGNORECASE
)
"""Messages that indicate an unreachable controller (slurm/src/common/slurm_errno.c)."""


class Refused(UserError):
    """Slurm rejected the request."""


@dataclass(frozen=True, slots=True)
class Queued:
    """An unfinished job as reported by ``squeue``.

    Attributes:
        left: Remaining walltime.
        why: Reason the job is pending.
        start: Start time, or "N/A".
    """

    number: int
    name: str
    state: str
    left: str
    why: str
    start: str


def submit(script: str, *options: str) -> int:
    """Submit a script and return the job id. Raise UserError with Slurm's message on failure."""
    done = _call(["sbatch", "--parsable", *options], script, for_script(script))
    return int(done.stdout.strip().partition(";")[0])


def try_out(script: str) -> str:
    """Return the start time and nodes estimated by ``sbatch --test-only``. Raises as `submit` does."""
    return (
        _call(["sbatch", "--test-only"], script, for_script(script)).stderr.strip().removeprefix("sbatch: ")
    )


def queued() -> list[Queued]:
    """The user's jobs, oldest first."""
    rows = _call(
        ["squeue", "--noheader", "--user", getpass.getuser(), "--format", "%A|%j|%T|%L|%r|%S"]
    ).stdout
    found = [row.split("|") for row in rows.splitlines()]
    return sorted(
        (Queued(int(number), name, *rest) for number, name, *rest in found), key=lambda job: job.number
    )


def script_of(job: Queued) -> str:
    """Return the script with which a job was submitted; "" if Slurm does not show it."""
    try:
        return _call(["scontrol", "write", "batch_script", str(job.number), "-"]).stdout
    except Refused:
        return ""


def update(job: Queued, change: str) -> bool:
    """Change a pending job by ``FIELD=VALUE``, and return whether Slurm allows that."""
    try:
        _call(["scontrol", "update", f"JobId={job.number}", change])
    except Refused:
        return False
    return True


def cancel(jobs: Iterable[Queued]) -> None:
    """Cancel jobs. Running jobs get the site's grace period to save."""
    if numbers := [str(job.number) for job in jobs]:
        _call(["scancel", *numbers])


def signal_script(jobs: Iterable[Queued], signal: str) -> None:
    """Send a signal to the batch scripts alone."""
    for job in jobs:
        _call(["scancel", "--batch", f"--signal={signal}", str(job.number)])


def for_script(script: str, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return ``environment`` without the SBATCH_* variables that would override the script's directives.

    Inside a job, also drop that job's SLURM_* variables, because srun rejects some combinations of them.
    """
    given = {
        option.removeprefix("no-") for option in re.findall(r"^#SBATCH --([a-z-]+)", script, re.MULTILINE)
    }

    def counts(name: str) -> bool:
        kind, _, rest = name.partition("_")
        if kind == "SLURM" and "SLURM_JOB_ID" in environment:
            return rest in ("CONF", "CLUSTERS")
        option = {"TIMELIMIT": "time", "MEM_PER_NODE": "mem"}.get(rest, rest.lower().replace("_", "-"))
        return kind != "SBATCH" or option.removeprefix("no-") not in given

    return {name: value for name, value in environment.items() if counts(name)}


def _call(
    command: list[str], given: str = "", environment: Mapping[str, str] | None = None
) -> "subprocess.CompletedProcess[str]":
    try:
        done = subprocess.run(
            command,
            input=given,
            env=environment,
            capture_output=True,
            text=True,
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
