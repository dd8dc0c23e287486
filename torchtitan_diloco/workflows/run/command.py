"""The command line, the environment and the GPUs of each island's trainer on this machine."""

import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import cycle, islice, takewhile
from pathlib import Path

from torchtitan_diloco.config.island_variable import ISLAND
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.accelerator import NO_DEVICES
from torchtitan_diloco.store.events import INCARNATION, RUN_ID, TOGETHER
from torchtitan_diloco.util.process import LAUNCHER_PID

TORCHRUN = "torchtitan_diloco.workflows.run.torchrun"
BACKEND = "loopback"
"""The rendezvous backend that the module ``TORCHRUN`` adds."""

# TORCHFT_* overrides TorchFT's arguments and PET_* sets torchrun options. Remove them so that each setting has one source.
_REMOVED_PREFIXES = ("TORCHFT_", "PET_", "TORCHELASTIC_")

DEVICE_FILES = (Path("/dev/nvidiactl"), Path("/dev/kfd"), Path("/dev/dxg"))
"""NVIDIA, AMD and WSL. Without any of them there is no need to import torch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """Launch parameters of one island incarnation."""

    island: int
    ranks: int
    incarnation: str
    run_id: str
    config_file: Path
    meeting: tuple[str, ...]
    """Arguments with the rendezvous address; empty if the method needs none."""
    together: bool = False
    """Whether the run has no islands elsewhere."""


def trainer_arguments(launch: Launch) -> list[str]:
    own = ["--job.config_file", str(launch.config_file), "--island.id", str(launch.island)]
    return [*own, *launch.meeting]


def torchrun_command(launch: Launch) -> list[str]:
    """One torchrun world on loopback that never restarts by itself: a restarted island is a new incarnation."""
    return [
        *(sys.executable, "-m", TORCHRUN),
        *("--nnodes", "1", "--nproc-per-node", str(launch.ranks), "--max-restarts", "0"),
        *("--rdzv-backend", BACKEND, "--local-addr", "127.0.0.1"),
        *("--rdzv-id", f"{launch.run_id}-{launch.incarnation}"),
        *("-m", "torchtitan_diloco.train", *trainer_arguments(launch)),
    ]


def trainer_environment(
    launch: Launch, base: Mapping[str, str], *, total_ranks: int, loopback_only: bool
) -> dict[str, str]:
    """Return ``base`` without conflicting variables, plus the run and incarnation ids.

    Args:
        total_ranks: Ranks of all islands that share this machine's cores.
        loopback_only: Whether every peer is on this machine.
    """
    environment = {k: v for k, v in base.items() if not k.startswith(_REMOVED_PREFIXES)}
    environment.pop(ISLAND, None)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    environment.setdefault("OMP_NUM_THREADS", str(max(1, cores // total_ranks)))
    if loopback_only:
        environment.setdefault("GLOO_SOCKET_IFNAME", "lo")
    environment["PYTHONUNBUFFERED"] = "1"
    environment[RUN_ID] = launch.run_id
    environment[INCARNATION] = launch.incarnation
    environment[TOGETHER] = "1" if launch.together else ""
    environment[LAUNCHER_PID] = str(os.getpid())
    return environment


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


def divide_gpus(gpus: Gpus, ranks: Mapping[int, int], *, may_share: bool = True) -> dict[int, Gpus]:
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


def describe_gpus(shares: Mapping[int, Gpus]) -> str:
    """Return a line that names each island's GPUs; "" on a CPU."""
    names = [name for share in shares.values() for name in share.names]
    listed = "; ".join(f"island {island} on {','.join(share.names)}" for island, share in shares.items())
    shared = " (islands share GPUs and their memory)" if len(set(names)) < len(names) else ""
    return f"GPUs: {listed}{shared}" if names else ""
