"""Measure the cost of asynchronous checkpoints: inner-step time with frequent saves relative to none.

    python -m benchmarks.async_saves            # about 2 minutes, 1 rank

One island trains the debug model, with steps paced to a realistic duration (``debug.pace_step_seconds``). Blocks of steps
with and without saves alternate. Each pair of blocks gives two ratios: inner-step time from the ``inner`` events, and
wall time. Wall time includes the training thread's work between steps: copying the state and waiting for the previous
save.
"""

import argparse
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path

import psutil

from benchmarks.paired import interval, machine, require_counts

CONFIG = Path(__file__).parents[1] / "benchmarks" / "debugmodel.toml"
TARGET = 1.05
RANK = {
    "RANK": "0",
    "LOCAL_RANK": "0",
    "WORLD_SIZE": "1",
    "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1",
}


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--every", type=int, default=2, help="steps between checkpoints")
    parser.add_argument("--pace", type=float, default=1.0, help="seconds per inner step")
    parser.add_argument("--block", type=int, default=10, help="steps per block")
    parser.add_argument("--pairs", type=int, default=6, help="pairs of blocks with and without saves")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "every", "block", "pairs")
    return arguments


Block = tuple[float, float]
"""Seconds per step: (training only, wall time)."""


def measure(
    arguments: argparse.Namespace, folder: str
) -> tuple[list[Block], list[Block], list[int], list[int]]:
    """Time blocks without and with saves. Record memory (bytes) and the file count after each block with saves."""
    from torchtitan_diloco.config.load import load_config
    from torchtitan_diloco.configure import trainer_config
    from torchtitan_diloco.titan import cpu

    settings = {
        "job.dump_folder": folder,
        "training.steps": "1000000",
        "training.local_batch_size": "1",
        "checkpoint.interval": "1000000",
        "checkpoint.keep_latest_k": "2",
        "checkpoint.async_mode": "async",
        "debug.pace_step_seconds": str(arguments.pace),
        "semi_sync.num_islands": "1",
        "semi_sync.sync_every": "10",
        "transport.kind": "memory",
    }
    resolved = load_config(
        str(CONFIG), [word for key, value in settings.items() for word in (f"--{key}", value)]
    )
    trainer = trainer_config(resolved).build()
    cpu.adapt_model(trainer.model_parts)
    batches = trainer.batch_generator(trainer.dataloader)

    def block(every: int) -> Block:
        trainer.checkpointer.maybe_wait_for_saving()
        trainer.checkpointer.interval = every
        began, training = time.perf_counter(), 0.0
        for _ in range(arguments.block):  # the body of TorchTitan's own loop
            assert trainer.should_continue_training()
            trainer.step += 1
            trainer.gc_handler.run(trainer.step)
            step_began = time.perf_counter()
            trainer.train_step(batches)
            training += time.perf_counter() - step_began
            trainer.checkpointer.save(trainer.step, last_step=False)
        return training / arguments.block, (time.perf_counter() - began) / arguments.block

    block(arguments.every)  # warm up with the first slot and the first save
    without, saving, resident, files = [], [], [], []
    for _ in range(arguments.pairs):
        without.append(block(1_000_000))
        saving.append(block(arguments.every))
        resident.append(psutil.Process().memory_info().rss)
        files.append(sum(path.is_file() for path in Path(folder).rglob("*")))
    trainer.close()
    return without, saving, resident, files


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    os.environ.update(RANK, MASTER_PORT="0", OMP_NUM_THREADS="1")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        without, saving, resident, files = measure(arguments, folder)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.async_saves', *argv])}")
    print(f"machine: {machine()}")
    for which, name in enumerate(("inner step", "wall time of a step")):
        ratios = [b[which] / a[which] for a, b in zip(without, saving, strict=True)]
        low, high = interval(ratios)
        seconds = [statistics.median(block[which] for block in blocks) for blocks in (without, saving)]
        print(
            f"{name}: {seconds[0]:.3f} s, with a save every {arguments.every} steps {seconds[1]:.3f} s; ratio "
            f"{statistics.median(ratios):.3f} (95 % interval {low:.3f} to {high:.3f}), to be at most {TARGET}"
        )
    print(
        f"resident: {resident[0] / 1e6:.0f} MB after the first block with saves, {resident[-1] / 1e6:.0f} MB at the end"
    )
    print(f"files on the disk: {files[0]} and {files[-1]}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
