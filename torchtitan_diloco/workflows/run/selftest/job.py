"""Run ``selftest`` in a Slurm job with the environment of the site's training jobs, and wait for its report."""

import json
import shlex
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.slurm import client, script
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import Mount
from torchtitan_diloco.workflows.run.selftest.checks import FABRIC, fabric_step_lines
from torchtitan_diloco.workflows.run.selftest.trial import SETTINGS, tiny_run

REPORT = "report.json"


LOG = "job.log"
LONGEST_POLL_S = 30.0
_OF_TRAINING = ("--job-name=", "--signal=", "--dependency=singleton", "--requeue", "--no-kill")


def script_of(
    job: Job,
    folder: Path,
    arguments: Sequence[str],
    settings: Mapping[str, Any] | None = None,
    timeout_s: float = 600.0,
) -> str:
    """Render a job that runs ``selftest`` with ``arguments`` and the user's ``settings`` in ``folder``. Raises UserError.

    A job of several nodes first probes the network between them, for at most ``timeout_s``.
    """
    options = [option for option in script.directives(job) if not option.startswith(_OF_TRAINING)]
    comments = [f"#SBATCH {option}" for option in ["--job-name=diloco-selftest", *options]]
    log = f"exec >>{shlex.quote(str(folder / LOG))} 2>&1"
    prepare = []
    if settings:  # the script holds them, so that later edits of the run's file do not reach a queued job
        file = str(folder / SETTINGS)
        prepare.append(f"printf %s {shlex.quote(tiny_run(settings))} >{shlex.quote(file)} || exit 2")
        arguments = [file, *arguments]
    command = shlex.join(["-m", "torchtitan_diloco", "selftest", f"--output={folder}", *arguments])
    lines = [
        *script.head(job, comments, [log], [Mount(shlex.quote(str(folder)))]),
        '[ -z "${undefined:-}" ] || exit 2',
        script.shell_function("exec_step"),
        *(fabric_step_lines(job, folder / FABRIC, timeout_s) if job.nodes > 1 else []),
        'mkdir -p "$caches"',
        """trap 'rm -rf "$caches"' EXIT""",
        *prepare,
        f'( exec_step 1 "$SLURMD_NODENAME" "$python" {command} )',
    ]
    return "\n".join(lines) + "\n"


def wait_for_report(number: int, folder: Path, cluster: str = "") -> dict[str, Any]:
    """Wait until the job has left the queue. A job that wrote no report counts as a failed check."""
    began = time.monotonic()
    pause_s = 1.0
    while any(job.number == number for job in client.queued(cluster)):
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, LONGEST_POLL_S)
    if (folder / REPORT).exists():
        return dict(json.loads((folder / REPORT).read_text()))
    log = folder / LOG
    tail = log.read_text(errors="replace").splitlines()[-20:] if log.exists() else []
    detail = "\n".join([f"job {number} ended without a report; see {log} and `sacct -j {number}`", *tail])
    check = {"name": "job", "result": "fail", "seconds": round(time.monotonic() - began, 1), "detail": detail}
    return {"passed": False, "versions": {}, "checks": [check]}
