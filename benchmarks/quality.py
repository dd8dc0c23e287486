"""Measure the effect of wire codecs on the loss: the debug model on two islands, with identical seeds and batches.

    python -m benchmarks.quality                              # about 15 minutes on two quiet cores
    python -m benchmarks.quality --arms fp32 int4 --seeds 1

Runs use `torchtitan-diloco run` and are sequential. A run's result is the mean loss of both islands over the last steps.
Each arm trains on the same batches as fp32 with the same seed, so their ratio has little noise.
"""

import argparse
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.paired import machine, require_counts
from torchtitan_diloco.observe.reading import EventTail

REPO = Path(__file__).parents[1]

ARMS: dict[str, list[str]] = {
    "fp32": [],
    "decoupled": ["--semi_sync.method", "decoupled", "--transport.kind", "hub"],
    "bf16": ["--semi_sync.codec.wire", "bf16"],
    "int8": ["--semi_sync.codec.wire", "int8"],
    "int4": ["--semi_sync.codec.wire", "int4"],
    "fp4_e3m0": ["--semi_sync.codec.wire", "fp4_e3m0"],
    "int4, feedback": ["--semi_sync.codec.wire", "int4", "--semi_sync.codec.error_feedback"],
    "fp4_e3m0, feedback": ["--semi_sync.codec.wire", "fp4_e3m0", "--semi_sync.codec.error_feedback"],
    "topk 4 %": ["--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.04"],
    "topk 4 %, feedback": [
        *("--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.04"),
        "--semi_sync.codec.error_feedback",
    ],
    "topk 1 %": ["--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.01"],
    "topk 1 %, feedback": [
        *("--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.01"),
        "--semi_sync.codec.error_feedback",
    ],
    "topk 0.1 %": ["--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.001"],
    "topk 0.1 %, feedback": [
        *("--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.001"),
        "--semi_sync.codec.error_feedback",
    ],
}

OFTEN = [  # sync every second step without outer momentum: the intended regime of top-k error feedback
    *("--semi_sync.sync_every", "2", "--semi_sync.outer.lr", "1.0", "--semi_sync.outer.momentum", "0"),
    "--semi_sync.outer.nesterov=false",
]
ARMS |= {
    f"often: {name}": [*OFTEN, *ARMS[name]]
    for name in ("fp32", "topk 4 %", "topk 4 %, feedback", "topk 1 %", "topk 1 %, feedback")
}

# The same interval with a quarter of the inner learning rate, so the residual grows less before it is sent.
GENTLY = [*OFTEN, "--optimizer.lr", "1e-3"]
TENTH = ["--semi_sync.codec.wire", "topk", "--semi_sync.codec.density", "0.1"]
ARMS |= {
    "gently: fp32": GENTLY,
    "gently: topk 10 %": [*GENTLY, *TENTH],
    "gently: topk 10 %, feedback": [*GENTLY, *TENTH, "--semi_sync.codec.error_feedback"],
}


def base_of(arm: str) -> str:
    """The arm that this one is compared with: fp32 with the same settings."""
    group, colon, _ = arm.rpartition(": ")
    return f"{group}{colon}fp32"


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument(
        "--arms",
        nargs="+",
        choices=ARMS,
        default=list(ARMS),
        help="arms to run; their fp32 baselines are added",
    )
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    parser.add_argument("--steps", type=int, default=120, help="inner steps of each island")
    parser.add_argument("--batch", type=int, default=4, help="rows of 128 tokens per island and step")
    parser.add_argument("--layers", type=int, default=6, help="number of model layers")
    parser.add_argument("--last", type=int, default=20, help="number of final steps to average")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "seeds", "steps", "batch", "layers", "last")
    if arguments.last > arguments.steps:
        parser.error(f"--last {arguments.last} is more than --steps {arguments.steps}")
    return arguments


def train(folder: Path, arm: str, seed: int, arguments: argparse.Namespace) -> float:
    """Train one arm and return its final loss."""
    name = f"{list(ARMS).index(arm)}-{seed}"
    command = [
        *(sys.executable, "-m", "torchtitan_diloco", "run", str(REPO / "benchmarks" / "debugmodel.toml")),
        *("--islands", "2", "--ranks", "1", "--job.name", name, "--debug.seed", str(seed)),
        *("--training.steps", str(arguments.steps), "--training.local_batch_size", str(arguments.batch)),
        *("--model.n_layers", str(arguments.layers), "--metrics.log_freq", "1", "--checkpoint.enable=false"),
        *ARMS[arm],
    ]
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(REPO)}
    done = subprocess.run(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )  # fmt: skip
    if done.returncode:
        raise SystemExit(f"{shlex.join(command)} ended with {done.returncode}:\n{done.stdout[-3000:]}")
    losses = [
        event["loss"]
        for island in (0, 1)
        for event in EventTail(folder / "outputs" / name / f"island-{island}" / "events.jsonl").read()
        if event["event"] == "inner" and event["step"] > arguments.steps - arguments.last
    ]
    if arm == "decoupled":  # the slower island skips step numbers
        return statistics.fmean(losses)
    return final_loss(losses, islands=2, steps=arguments.last)


def final_loss(losses: Sequence[float], islands: int, steps: int) -> float:
    """Return the mean loss. Raise ValueError unless there is one loss per island and step."""
    if len(losses) != islands * steps:
        raise ValueError(f"{len(losses)} losses of {islands} islands in {steps} steps")
    return statistics.fmean(losses)


def table(results: dict[str, list[float]]) -> str:
    """Return a Markdown table of each arm's losses by seed and its mean relative difference from its own fp32 baseline."""
    seeds = len(next(iter(results.values())))
    lines = [
        "| Codec | "
        + " | ".join(f"seed {s}" for s in range(1, seeds + 1))
        + " | against fp32, mean (worst) |",
        "|---" * (seeds + 2) + "|",
    ]
    for arm, losses in results.items():
        change = [100 * (loss / base - 1) for loss, base in zip(losses, results[base_of(arm)], strict=True)]
        worst = max(change, key=abs)
        cells = [f"{loss:.4f}" for loss in losses]
        lines.append(f"| {arm} | {' | '.join(cells)} | {statistics.fmean(change):+.2f} % ({worst:+.2f} %) |")
    return "\n".join(lines)


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.quality', *argv])}")
    print(f"machine: {machine()}")
    results: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for arm in dict.fromkeys([*map(base_of, arguments.arms), *arguments.arms]):
            began = time.monotonic()
            results[arm] = [
                train(Path(folder), arm, seed, arguments) for seed in range(1, arguments.seeds + 1)
            ]
            print(f"{arm}: {results[arm]} in {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)
    print(table(results))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
