"""Divide this machine's GPUs among local islands."""

import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import cycle, islice, takewhile
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.accelerator import NO_DEVICES

DEVICE_FILES = (Path("/dev/nvidiactl"), Path("/dev/kfd"), Path("/dev/dxg"))
"""NVIDIA, AMD and WSL. Without any of them there is no need to import torch."""


@dataclass(frozen=True, slots=True)
class Gpus:
    """GPU indices or UUIDs, and the environment variables that select among them."""

    names: tuple[str, ...] = ()
    variables: tuple[str, ...] = ("CUDA_VISIBLE_DEVICES",)

    @property
    def environment(self) -> dict[str, str]:
        """The variables that restrict a process to these GPUs."""
        return dict.fromkeys(self.variables, ",".join(self.names)) if self.names else {}


def visible_gpus(environment: Mapping[str, str]) -> Gpus:
    """Return the GPUs that a process with this environment may use."""
    # ROCm applies ROCR_VISIBLE_DEVICES first. The other two variables index what it leaves.
    for level in (("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"), ("ROCR_VISIBLE_DEVICES",)):
        if variables := tuple(name for name in level if name in environment):
            names = map(str.strip, environment[variables[0]].split(","))
            return Gpus(tuple(takewhile(lambda name: name not in NO_DEVICES, names)), variables)
    if not any(path.exists() for path in DEVICE_FILES):
        return Gpus()
    count = "import torch; print(torch.accelerator.is_available() * torch.accelerator.device_count())"
    asked = subprocess.run(
        [sys.executable, "-c", count], env=environment, capture_output=True, text=True, check=False
    )
    if asked.returncode:
        reason = asked.stderr.strip().rpartition("\n")[2]
        raise UserError(
            f'torch cannot count the GPUs ({reason}); set CUDA_VISIBLE_DEVICES to a list, or to "" for the CPU'
        )
    return Gpus(tuple(map(str, range(int(asked.stdout.split()[-1])))))


def divide(gpus: Gpus, ranks: Mapping[int, int], *, may_share: bool = True) -> dict[int, Gpus]:
    """Give each island one GPU per rank. Islands share GPUs if there are too few.

    Raises UserError if two ranks of one NCCL group would share a GPU, which NCCL refuses.
    """
    needed = max(ranks.values()) if may_share else sum(ranks.values())
    if 0 < len(gpus.names) < needed:
        who = "an island" if may_share else 'transport.all_reduce = "nccl"'
        raise UserError(
            f"--ranks: {who} needs {needed} GPUs, one per rank, but this machine shows {len(gpus.names)}; use fewer ranks, "
            f'or set {gpus.variables[0]}="" to train on the CPU'
        )
    names = cycle(gpus.names)
    return {island: Gpus(tuple(islice(names, count)), gpus.variables) for island, count in ranks.items()}


def describe(shares: Mapping[int, Gpus]) -> str:
    """Return a line for the user; "" on a CPU."""
    names = [name for share in shares.values() for name in share.names]
    listed = "; ".join(f"island {island} on {','.join(share.names)}" for island, share in shares.items())
    shared = " (islands share GPUs and their memory)" if len(set(names)) < len(names) else ""
    return f"GPUs: {listed}{shared}" if names else ""
