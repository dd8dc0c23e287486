"""Run the checks and describe the installation."""

import json
import platform
import subprocess
import sys
import time
from importlib import metadata
from typing import Any

from torchtitan_diloco import __version__
from torchtitan_diloco.util.torchft_support import torchft_version
from torchtitan_diloco.workflows.run.selftest.checks import CHECKS, Skipped, Suite
from torchtitan_diloco.workflows.run.selftest.trial import CheckFailed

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


def versions(timeout_s: float) -> dict[str, str]:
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
        reason = (
            (error.stderr or b"torch did not answer").decode(errors="replace").strip().rpartition("\n")[2]
        )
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
