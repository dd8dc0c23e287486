"""Produce the report of ``selftest``, in this process or in a Slurm job with the environment of the site's training jobs."""

import json
import platform
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from torchtitan_diloco import __version__
from torchtitan_diloco.slurm import client, script
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import Mount
from torchtitan_diloco.util.versions import torchft_version
from torchtitan_diloco.workflows.run.selftest.checks import CHECKS, FABRIC, Skipped, Suite, fabric_step_lines
from torchtitan_diloco.workflows.run.selftest.trial import SETTINGS, CheckFailed, tiny_run

REPORT = "report.json"

# Runs in its own process: a broken driver may crash it, and its context must not occupy a GPU afterwards.
_ASK_TORCH = """
import json, torch
found = {"cuda": torch.version.cuda, "rocm": torch.version.hip, "devices": "CPU"}
if torch.accelerator.is_available():
    found["devices"] = f"{torch.accelerator.device_count()} x {torch.get_device_module().get_device_name(0)}"
if torch.cuda.is_available() and torch.distributed.is_nccl_available():
    found["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))
print(json.dumps({name: value for name, value in found.items() if value}))
"""

LOG = "job.log"
LONGEST_POLL_S = 30.0
_OF_TRAINING = ("--job-name=", "--signal=", "--dependency=singleton", "--requeue", "--no-kill")


def versions(timeout_s: float) -> dict[str, str]:
    """Describe the installation: its packages, platform and devices."""
    found = {
        "torchtitan_diloco": __version__,
        "python": platform.python_version(),
        "platform": platform.platform(),
    }
    for package in ("torch", "torchtitan"):
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            found[package] = "not installed"
    found["torchft"] = torchft_version() or "not installed"
    try:
        asked = subprocess.run(
            [sys.executable, "-c", _ASK_TORCH], capture_output=True, timeout=timeout_s, check=True
        )
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        output = (error.stderr or b"torch did not answer").decode(errors="replace")
        reason = output.strip().rpartition("\n")[2]
        return found | {"devices": f"unknown ({reason})"}
    return found | dict(json.loads(asked.stdout.splitlines()[-1]))


def run_check(suite: Suite, name: str) -> dict[str, Any]:
    began = time.monotonic()
    try:
        result, detail = "pass", CHECKS[name](suite)
    except Skipped as reason:
        result, detail = "skip", str(reason)
    except CheckFailed as reason:
        result, detail = "fail", str(reason)
    return {"name": name, "result": result, "seconds": round(time.monotonic() - began, 1), "detail": detail}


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
    command = shlex.join(["-m", "torchtitan_diloco", "selftest", f"--folder={folder}", *arguments])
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
