"""CPU time of a trainer's start-up and of its steps, against another installation.

    python -m benchmarks.start_and_step OTHER_PYTHON [--checkout OTHER_CHECKOUT] [--pairs 3] [RECIPE]

Both sides train the recipe as one island of one rank on the CPU, in alternating order, after one run that prepares the data
and the bytecode. The start-up is the process's CPU time until its first step has ended. The step is the mean over the later
steps, with their logs. CPU time counts all threads, and depends little on the machine's other work.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.paired import machine, order_of_turns, require_counts
from harness.ports import free_port

REPO = Path(__file__).parents[1]

# The other side may be a release that lacks this file.
TRAINER = """
import json, sys, time
from torchtitan_diloco import train

train.import_trainer()
from torchtitan_diloco.trainer import DiLoCoTrainer

ends = []
train_step = DiLoCoTrainer.train_step

def timed(self, batches):
    train_step(self, batches)
    ends.append(time.process_time())
    if self.step == self.config.training.steps:
        with open("ends.json", "w") as file:
            json.dump(ends, file)

DiLoCoTrainer.train_step = timed
train.main()
"""


def measure(python: str, checkout: Path, recipe: Path, steps: int, folder: Path) -> tuple[float, float]:
    """Return the CPU seconds of one run's start-up, and of its mean step."""
    world = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    process = {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as run:
        settings = [
            f"--job.config_file={recipe}",
            f"--job.dump_folder={run}",
            f"--training.steps={steps}",
            "--semi_sync.num_islands=1",
            "--semi_sync.method=none",
            "--validation.enable=false",
        ]
        done = subprocess.run(
            [python, "-c", TRAINER, *settings],
            cwd=folder,
            env=os.environ | world | address | process,
            capture_output=True,
            text=True,
        )
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    ends = json.loads((folder / "ends.json").read_text())
    return ends[0], (ends[-1] - ends[0]) / (len(ends) - 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("python", help="the other installation's interpreter")
    parser.add_argument("recipe", nargs="?", type=Path, default=REPO / "train_configs/quickstart.toml")
    parser.add_argument("--checkout", type=Path, default=REPO, help="the package that it runs")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100, help="after the first")
    arguments = parser.parse_args()
    require_counts(parser, arguments, "pairs", "steps")
    sides = [(sys.executable, REPO), (os.path.abspath(arguments.python), arguments.checkout.resolve())]
    recipe = arguments.recipe.resolve()
    results: list[list[tuple[float, float]]] = [[], []]
    with tempfile.TemporaryDirectory() as scratch:
        folders = [Path(scratch, name) for name in ("this", "other")]
        for side, folder in zip(sides, folders, strict=True):
            measure(*side, recipe, 20, folder)
        for pair in order_of_turns(arguments.pairs):
            for turn in pair:
                results[turn].append(measure(*sides[turn], recipe, arguments.steps + 1, folders[turn]))
    print(machine())
    for column, name in enumerate(("start-up", "step")):
        this, other = (median(run[column] for run in runs) for runs in results)
        print(f"{name}: {this:.4f} s here, {other:.4f} s there, ratio {this / other:.2f}")


if __name__ == "__main__":
    main()
