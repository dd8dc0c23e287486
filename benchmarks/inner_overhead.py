"""Measure the CPU time that our trainer spends outside TorchTitan's train_step, between two syncs.

    python -m benchmarks.inner_overhead

One rank trains the debug model with one sequence per step. H exceeds the run's length, so DiLoCo never exchanges. The
overhead is measured directly, because a machine's speed drifts by more than the difference between two trainers.
"""

import argparse
import contextlib
import os
import statistics
import tempfile
import time
from typing import Any
from unittest import mock

import torch

from benchmarks.paired import machine, require_counts
from harness.ports import free_port
from harness.releases import REPO
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.titan.api import Trainer

WARM_UP_STEPS = 10
SETTINGS = (
    "--training.local_batch_size=1",
    "--checkpoint.enable=false",
    "--metrics.enable_tensorboard=false",
    "--semi_sync.sync_every=1000000",
    "--semi_sync.num_islands=1",
    "--transport.kind=memory",
)


def measure(steps: int) -> tuple[float, float]:
    """Return the median CPU seconds of TorchTitan's train_step, and those from its end to its next call."""
    starts = []
    ends = []
    train_step = Trainer.train_step

    def timed(trainer: Any, batches: Any) -> None:
        starts.append(time.process_time())
        train_step(trainer, batches)
        ends.append(time.process_time())

    flags = [*SETTINGS, f"--training.steps={WARM_UP_STEPS + steps + 1}"]
    trainer = trainer_config(load_config(REPO / "benchmarks/debugmodel.toml", flags)).build()
    with contextlib.closing(trainer), mock.patch.object(Trainer, "train_step", timed):
        trainer.train()
    measured = range(WARM_UP_STEPS, WARM_UP_STEPS + steps)
    inside = statistics.median(ends[step] - starts[step] for step in measured)
    outside = statistics.median(starts[step + 1] - ends[step] for step in measured)
    return inside, outside


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--steps", type=int, default=40, help="steps to measure")
    arguments = parser.parse_args()
    require_counts(parser, arguments, "steps")
    torch.set_num_threads(1)
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()), GLOO_SOCKET_IFNAME="lo")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        inside, outside = measure(arguments.steps)
    print(f"machine: {machine()}")
    print(
        f"outside train_step: {1000 * outside:.1f} ms, or {outside / inside:.1%} of a step of {inside:.2f} s"
    )


if __name__ == "__main__":
    main()
