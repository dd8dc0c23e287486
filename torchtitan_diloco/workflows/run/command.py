"""The command line and the environment of one island's trainer on this machine."""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.store.events import INCARNATION, TOGETHER
from torchtitan_diloco.util.process import LAUNCHER_PID

RUN_ID = "TORCHTITAN_DILOCO_RUN_ID"
TORCHRUN = "torchtitan_diloco.workflows.run.torchrun"
BACKEND = "loopback"
"""The rendezvous backend that the module ``TORCHRUN`` adds."""

# TORCHFT_* overrides TorchFT's arguments and PET_* sets torchrun options. Remove them so that each setting has one source.
_REMOVED_PREFIXES = ("TORCHFT_", "PET_", "TORCHELASTIC_")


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
    """Return the trainer's command-line arguments."""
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
