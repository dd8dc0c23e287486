"""Time one model under plain TorchTitan, stock TorchFT and this package, over whole sync intervals.

    python -m benchmarks.gpu_throughput [--ranks N] [--results FOLDER] [ARM ...]
    python -m benchmarks.gpu_throughput --flavor debugmodel --intervals 1 lighthouse+alone    a trial for a CPU

Each arm trains Llama 3 1B with H = 20, `compile` and the same text, and CUDA events time its steps. The first interval
counts too. Without a GPU, the arms run on the stub CUDA driver with one layer, and each step lasts as long as at
`--stub-tflops`. The stub has no backlog of kernels, so it counts all work of the training thread as a stall.

An arm is one of the kinds below, and variants may follow:

    plain               TorchTitan alone, which always runs first
    torchft             TorchTitan's DiLoCo with one replica, so that it has no traffic at all
    torchft-streaming   the same with two fragments and a delay of two steps
    lighthouse          the README's file, started by TorchTitan's entry point
    hub, decoupled      the same through a hub, with either method
    blocking            the README's file with `semi_sync.overlap = 0`
    save                the README's file with an asynchronous save, which is its job's first
    +slow               a link with twice the rate that the traffic needs, in each direction
    +graphs             CUDA graphs
    +alone              no second island, for a machine that lacks the cores for it

This package's arms have a second island, with the real trainer and exchange. It sleeps instead of training, so that it
leaves the GPU to the first. The ranks have OMP_NUM_THREADS=1, as under Slurm.

The columns:

    of plain     tokens per second, as a share of plain TorchTitan's
    training     the share of the time from forward passes to optimizer steps, relative to plain TorchTitan's
    blocked      the time between steps in one interval, beyond plain TorchTitan's: the mean, and the first interval
    longest      the longest time between two steps
    plan         the utilization that `plan` predicts from plain TorchTitan's step time; compare with "training"
    stall_s, mfu what the island's events report for one interval, and as a share of the measured MFU
    host, device peak bytes per parameter beyond plain TorchTitan's, on rank 0 and without the copy for a save
"""

import argparse
import gzip
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

import torch
from rich.console import Console
from rich.table import Table
from torchtitan.models import llama3

from benchmarks.gpu_throughput.arms import KINDS, VARIANTS, Arm
from benchmarks.gpu_throughput.job import LOG_EVERY, SEQ_LEN, SYNC_EVERY, WARM_STEPS, Job, Measured, is_stub
from benchmarks.paired import machine, require_counts
from harness.events import events
from torchtitan_diloco import assets
from torchtitan_diloco.outer.codec.integer import Int4
from torchtitan_diloco.titan.model.registry import flavors

ARMS = ["torchft", "lighthouse", "lighthouse+slow", "hub+slow", "decoupled+slow", "blocking", "save+alone"]
DOCUMENT_CHARACTERS = 8000
LOG_LINES = 80  # of a failed arm; torchrun adds its own traceback after the cause
COLUMNS = (
    "arm",
    "tokens/s",
    "of plain",
    "training",
    "blocked",
    "first",
    "longest",
    "plan",
    "stall_s",
    "mfu",
    "host",
    "device",
)


def prepare_text(workspace: Path) -> None:
    """Give TorchTitan's loader and this package's the same documents, since their lengths decide the attention's work."""
    text = gzip.decompress(assets.resolve("bundled:kjv").read_bytes()).decode()
    starts = range(0, len(text), DOCUMENT_CHARACTERS)
    lines = [json.dumps({"text": text[start : start + DOCUMENT_CHARACTERS]}) for start in starts]
    (workspace / "text").mkdir()
    (workspace / "text/data.jsonl").write_text("\n".join(8 * lines))
    options = [
        "--input=text/data.jsonl",
        "--tokenizer=bundled:bpe2048",
        f"--seq-len={SEQ_LEN}",
        "--output=corpus",
    ]
    command = [sys.executable, "-m", "torchtitan_diloco", "data", "prepare", *options]
    subprocess.run(command, cwd=workspace, check=True, stdout=subprocess.DEVNULL)


def gaps(measured: Measured) -> list[float]:
    """Return the time before each timed step."""
    return measured.gap_s[WARM_STEPS - 1 :]


def step_s(measured: Measured) -> float:
    return fmean(measured.compute_s[WARM_STEPS:]) + fmean(gaps(measured))


def row(arm: Arm, measured: Measured, plain: Measured, step_tokens: int, planned: float | None) -> list[str]:
    def training(each: Measured) -> float:
        return 1 - fmean(gaps(each)) / step_s(each)

    def blocked_s(count: int | None) -> float:
        return SYNC_EVERY * (fmean(gaps(measured)[:count]) - fmean(gaps(plain)[:count]))

    host = measured.host_bytes - measured.save_bytes - plain.host_bytes
    return [
        arm.name,
        f"{step_tokens / step_s(measured):,.0f}",
        f"{step_s(plain) / step_s(measured):.1%}",
        f"{training(measured) / training(plain):.1%}",
        *(f"{seconds:.3f} s" for seconds in (blocked_s(None), blocked_s(SYNC_EVERY), max(gaps(measured)))),
        "" if planned is None else f"{planned:.1%}",
        *reported(arm, measured, step_tokens),
        f"{host / measured.parameters:.1f}",
        f"{(measured.device_bytes - plain.device_bytes) / measured.parameters:.2f}",
    ]


def reported(arm: Arm, measured: Measured, step_tokens: int) -> list[str]:
    """Return what the island itself says of its stalls and its MFU."""
    folder = arm.folder / "outputs/run/island-0"
    steps = [event for event in events(folder, "inner") if event["step"] > LOG_EVERY]
    if not steps:
        return ["", ""]
    stall_s = sum(event["stall_s"] for event in events(folder, "round"))
    ranks = step_tokens // (arm.batch * SEQ_LEN)
    # The events cover whole multiples of `metrics.log_freq`, and each step's time includes the sync that follows it.
    covered = slice(LOG_EVERY, LOG_EVERY * (len(steps) + 1))
    mean_s = fmean(measured.compute_s[covered]) + fmean(measured.gap_s[covered])
    mfu = measured.flops_per_token * step_tokens / mean_s / (ranks * measured.peak_flops)
    reported_mfu = 1 / fmean(1 / event["mfu"] for event in steps)
    return [f"{stall_s * SYNC_EVERY / len(measured.numbers):.3f} s", f"{reported_mfu / mfu:.1%}"]


def keep(arm: Arm, results: Path) -> None:
    folder = results / arm.name
    folder.mkdir(parents=True, exist_ok=True)
    for file in (*arm.folder.glob("*.log"), *arm.folder.glob("measured.json")):
        shutil.copy(file, folder)
    for file in arm.folder.glob("outputs/run/island-*/events.jsonl"):
        shutil.copy(file, folder / f"{file.parent.name}.jsonl")


def measure(options: argparse.Namespace, workspace: Path, stack: ExitStack) -> Table:
    job = Job(
        folder="",
        flavor=options.flavor,
        layers=options.layers or (1 if is_stub() else None),
        batch=options.batch,
        steps=WARM_STEPS + options.intervals * SYNC_EVERY,
        stub_flops=options.stub_tflops * 1e12,
    )
    step_tokens = options.ranks * options.batch * SEQ_LEN
    arms = [Arm(name, workspace, job, options.ranks) for name in dict.fromkeys(["plain", *options.arms])]
    for arm in arms:
        stack.callback(arm.end)
    prepare_text(workspace)
    while not all(arm.is_ready() for arm in arms):
        time.sleep(0.1)
    table = Table(*COLUMNS, box=None)
    plain = None
    slow_rate = 0.0
    for arm in arms:
        began = time.monotonic()
        measured = arm.run(slow_rate, options.limit_s)
        if options.results:
            keep(arm, options.results)
        if measured is None:
            log = (arm.folder / "island-0.log").read_text(errors="replace")
            print(f"{arm.name} has failed:", *log.splitlines()[-LOG_LINES:], sep="\n", flush=True)
            if plain is None:
                raise SystemExit(1)
            continue
        if plain is None:
            plain = measured
            slow_rate = 2 * Int4(block=64).nbytes(plain.parameters) / (SYNC_EVERY * step_s(plain))
            table.title = (
                f"{plain.device}, {plain.parameters:,} parameters, slow link {8 * slow_rate / 1e9:.2f} Gbit/s"
            )
        cells = row(arm, measured, plain, step_tokens, arm.planned_utilization(step_s(plain), slow_rate))
        print(*cells, f"(after {time.monotonic() - began:.0f} s)", sep=" | ", file=sys.stderr, flush=True)
        table.add_row(*cells)
        shutil.rmtree(arm.folder / "outputs", ignore_errors=True)
    return table


def arm_name(text: str) -> str:
    kind, *variants = text.split("+")
    if kind not in KINDS or not set(variants) <= set(VARIANTS):
        raise argparse.ArgumentTypeError(f"choose from {', '.join(KINDS)}, and add +{' or +'.join(VARIANTS)}")
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("arms", nargs="*", type=arm_name, default=ARMS)
    parser.add_argument("--ranks", type=int, default=1, help="of each island (default: %(default)s)")
    parser.add_argument(
        "--flavor", choices=flavors(llama3), default="1B", help="of Llama 3 (default: %(default)s)"
    )
    parser.add_argument("--layers", type=int, help="use only the first layers")
    parser.add_argument(
        "--batch",
        type=int,
        default=8,
        help=f"sequences of {SEQ_LEN} tokens per rank and step (default: %(default)s)",
    )
    parser.add_argument(
        "--intervals", type=int, default=5, help="sync intervals to time (default: %(default)s)"
    )
    parser.add_argument("--stub-tflops", type=float, default=400.0, help="the speed of the stub's steps")
    parser.add_argument("--limit-s", type=float, default=600.0, help="the time after which an arm has failed")
    parser.add_argument("--results", type=Path, help="keep each arm's times, events and logs in this folder")
    options = parser.parse_args()
    require_counts(parser, options, "ranks", "batch", "intervals")
    if not torch.cuda.is_available():
        stub = [sys.executable, "-m", "tests.cuda_stub", sys.executable]
        os.execv(sys.executable, [*stub, "-m", "benchmarks.gpu_throughput", *sys.argv[1:]])
    print(f"{machine()}; torch {torch.__version__}", flush=True)
    with tempfile.TemporaryDirectory() as workspace, ExitStack() as stack:
        Console(width=160).print(measure(options, Path(workspace), stack))


if __name__ == "__main__":
    main()
