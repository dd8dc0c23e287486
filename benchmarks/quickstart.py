"""Compare the quickstart's two islands with one island alone and with data parallelism, at equal steps.

    python -m benchmarks.quickstart --output quickstart.json

Every measurement is a real ``torchtitan-diloco run``. Its score is the mean training loss of all islands over the last
quarter of the steps. The quickstart reads less than one epoch, so every batch is unseen when its loss is computed.

The lone island gets the best of three learning rates: half, once and twice ``--baseline-lr``. Data parallelism is one island
with twice the batch, which computes the same gradient as two islands that all-reduce at every step.

The output file is saved after every run. Repeat the command to resume; a complete file is only printed.
"""

import argparse
import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.paired import machine, require_counts
from torchtitan_diloco.observe.reading import EventTail, curve

CONFIG = Path(__file__).resolve().parents[1] / "train_configs" / "quickstart.toml"
DILOCO, ALONE, DATA_PARALLEL = "two islands, DiLoCo", "one island", "data parallel"
TARGET = 0.02
"""Fraction by which two islands should end below the best lone island."""


def arms(config: dict[str, Any], baseline_lr: float) -> dict[str, list[str]]:
    """Return the command-line overrides of each arm, by name."""

    def single(lr: float) -> list[str]:
        return ["--islands", "1", "--semi_sync.method", "none", "--optimizer.lr", str(lr)]

    double_batch = ["--training.local_batch_size", str(2 * config["training"]["local_batch_size"])]
    return {
        f"{DILOCO}, lr {config['optimizer']['lr']:g}": ["--islands", "2"],
        **{f"{ALONE}, lr {lr:g}": single(lr) for lr in (baseline_lr / 2, baseline_lr, baseline_lr * 2)},
        f"{DATA_PARALLEL}, lr {baseline_lr:g}": [*single(baseline_lr), *double_batch],
    }


def train(folder: Path, overrides: Sequence[str], seed: int, steps: int) -> float:
    """Run one arm and return its score. The seed sets both the initial weights and the data order."""
    command = [
        *(sys.executable, "-m", "torchtitan_diloco", "run", str(CONFIG), "--fresh", *overrides),
        *("--debug.seed", str(seed), "--data.seed", str(seed), "--metrics.log_freq", "1"),
        *("--checkpoint.enable=false", "--metrics.enable_tensorboard=false"),
        *("--data.held_out=0", "--validation.enable=false"),
    ]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{shlex.join(command)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    logs = sorted((folder / "outputs" / CONFIG.stem).glob("island-*/events.jsonl"))
    curves = [curve(EventTail(log).read()) for log in logs]
    last_quarter = range(steps - steps // 4 + 1, steps + 1)
    return statistics.fmean(events[step]["loss"] for events in curves for step in last_quarter)


def report(losses: dict[str, list[float]]) -> str:
    """Format the scores of each arm, one per seed, as a Markdown table followed by the verdict."""
    means = {arm: statistics.fmean(scores) for arm, scores in losses.items()}
    low, middle, high = (mean for arm, mean in means.items() if arm.startswith(ALONE))
    (diloco,) = (mean for arm, mean in means.items() if arm.startswith(DILOCO))
    best = min(low, middle, high)
    lines = ["| Run | Loss by seed | Mean | Relative to the best lone island |", "|---|---|---|---|"]
    for arm, scores in losses.items():
        by_seed = ", ".join(f"{score:.3f}" for score in scores)
        lines.append(f"| {arm} | {by_seed} | {means[arm]:.3f} | {means[arm] / best - 1:+.1%} |")
    if best < middle:
        verdict = "unresolved, because the best rate is not bracketed; change --baseline-lr"
    else:
        verdict = "met" if diloco <= (1 - TARGET) * best else "MISSED"
    return "\n".join([*lines, "", f"Target of {TARGET:.0%} below one island: {verdict}"])


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--output", type=Path, required=True, help="JSON file to write or resume")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds, counted from 1")
    parser.add_argument("--baseline-lr", type=float, default=3.5e-3, help="middle rate of the lone island")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "seeds")

    config = tomllib.loads(CONFIG.read_text())
    config.pop("validation", None)  # both are overridden in every run
    config["data"].pop("held_out", None)
    results: dict[str, Any] = {"machine": machine(), "config": config, "losses": {}}
    if arguments.output.exists():
        results = json.loads(arguments.output.read_text())
        if results.get("config") != config:
            parser.error(f"{arguments.output} was measured with other settings; choose another --output")
    arguments.output.parent.mkdir(parents=True, exist_ok=True)

    chosen = arms(config, arguments.baseline_lr)
    with tempfile.TemporaryDirectory() as folder:
        for arm, overrides in chosen.items():
            scores = results["losses"].setdefault(arm, [])
            for seed in range(len(scores) + 1, arguments.seeds + 1):
                scores.append(round(train(Path(folder), overrides, seed, config["training"]["steps"]), 4))
                arguments.output.write_text(json.dumps(results, indent=2) + "\n")
                print(f"{arm}, seed {seed}: {scores[-1]}", file=sys.stderr, flush=True)
    print(f"machine: {results['machine']}")
    print(report({arm: results["losses"][arm][: arguments.seeds] for arm in chosen}))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
