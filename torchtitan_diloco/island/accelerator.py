"""Find out what a job with GPUs was given: stop it from falling back to the CPU, and count the node's spare cores."""

import os
import re
import warnings
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.cores import MORE_CORES, core_shortage, node_cores

VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
DRIVERS = (
    ("NVIDIA", Path("/proc/driver/nvidia/version")),
    ("NVIDIA", Path("/sys/module/nvidia/version")),
    ("amdgpu", Path("/sys/module/amdgpu/version")),
)
NO_DEVICES = ("", "-1", "NoDevFiles")


class UnusableAccelerator(UserError):
    """Unlike other user errors, this one may occur on a single node."""


def require_allocated_gpus() -> None:
    """Raise UnusableAccelerator if this process was given GPUs and PyTorch cannot use any."""
    variable = _allocation()
    if variable is None:
        return
    import torch

    with warnings.catch_warnings(record=True) as caught:  # PyTorch gives the reason as a warning
        warnings.simplefilter("always")
        if torch.accelerator.is_available():
            return
    reason = f" ({str(caught[0].message).splitlines()[0]})" if caught else ""
    cuda, hip = torch.version.cuda, torch.version.hip
    build = f"ROCm {hip}" if hip else f"CUDA {cuda}" if cuda else "CPUs only"
    raise UnusableAccelerator(
        f"this job was given GPUs ({variable}={os.environ[variable]}), but torch {torch.__version__}, built for {build}, "
        f"cannot use them on {os.uname().nodename} with {_driver()}{reason}; install a torch build that the driver "
        'supports, check that a container has access to the GPUs, or set CUDA_VISIBLE_DEVICES="" to train on the CPU'
    )


def has_allocated_gpus() -> bool:
    """Return whether Slurm or the user has given GPUs to this process."""
    return _allocation() is not None


def spare_cores() -> int:
    """Return the cores that the outer loop of a GPU rank may use, beside one for the training thread of each rank.

    torchrun sets OMP_NUM_THREADS to 1 if a node has several ranks, and so do many job scripts. Any other value is a limit.
    """
    if os.environ.get("OMP_NUM_THREADS", "1") != "1":
        return 1  # torch has those threads already
    return max(1, len(os.sched_getaffinity(0)) - local_ranks())


def local_ranks() -> int:
    """Return the number of ranks that torchrun has started on this node."""
    return int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def starved_job() -> str:
    """Return the message of the `few_cores` alert if a Slurm job's GPU ranks leave no core for a sync, and else ""."""
    ranks = local_ranks()
    if "SLURM_JOB_ID" not in os.environ or not has_allocated_gpus() or node_cores() > ranks:
        return ""
    return f"{core_shortage(ranks, has_gpus=True)}, so its GPUs wait; {MORE_CORES}"


def _allocation() -> str | None:
    """The environment variable that assigns GPUs to this process; None if there is none or the user has hidden them."""
    visible = [name for name in VISIBLE if name in os.environ]
    if visible and os.environ[visible[0]] in NO_DEVICES:
        return None
    if os.environ.get("SLURM_GPUS_ON_NODE", "") not in ("", "0"):
        return "SLURM_GPUS_ON_NODE"
    return next(
        (name for name in ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS", *visible) if os.environ.get(name)), None
    )


def _driver() -> str:
    for vendor, path in DRIVERS:
        with suppress(OSError):
            if version := re.search(r"\d+(\.\d+)+", path.read_text()):
                return f"{vendor} driver {version[0]}"
    return "no detectable GPU driver"
