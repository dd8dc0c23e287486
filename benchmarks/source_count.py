"""Compare the cost of a step and of `status` with 150 sources and with three.

    python -m benchmarks.source_count [--pairs 3] [--layers 6]

One island trains the debug model on slices of the bundled text, with elastic data, a temperature, a cap on the epochs and
two stages. Both sides have the same text, batch and number of held-out sequences. A step's time is the mean of the
`inner` events after the first sync interval, so it includes the syncs. `status` is timed as a whole command, five times.
"""

import argparse
import gzip
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from statistics import fmean, median

import tomli_w

from benchmarks.paired import machine, order_of_turns, require_counts
from harness.events import events
from torchtitan_diloco import assets
from torchtitan_diloco.data.preparing.prepare import prepare

COUNTS = (3, 150)
STEPS = 60
BATCH = 8
COMMAND = [sys.executable, "-m", "torchtitan_diloco"]


def write_run(folder: Path, count: int, layers: int) -> Path:
    """Prepare ``count`` corpora of equal size, and return the run's file."""
    tables = tomllib.loads(Path(__file__).with_name("debugmodel.toml").read_text())
    seq_len = tables["training"]["seq_len"]
    text = gzip.decompress(assets.resolve("bundled:kjv").read_bytes()).decode()
    length = len(text) // count
    corpora = [folder / f"{count}/source-{number}" for number in range(count)]
    for number, corpus in enumerate(corpora):
        corpus.parent.mkdir(exist_ok=True)
        corpus.with_suffix(".txt").write_text(text[number * length : (number + 1) * length])
        prepare([corpus.with_suffix(".txt")], "bundled:bpe2048", seq_len, corpus)
    budget = STEPS * BATCH * seq_len
    sources = [{"path": str(corpus)} for corpus in corpora]
    tables["data"] = {"sources": sources, "temperature": 3.0, "max_epochs": 4.0, "held_out": 0.02}
    tables["stages"] = [
        {"at_tokens": budget * part // 3, "weights": {"source-1": 1 + part}} for part in (1, 2)
    ]
    tables["model"]["n_layers"] = layers
    tables["training"] |= {"local_batch_size": BATCH, "steps": STEPS, "tokens": budget}
    tables["validation"] = {"enable": True, "freq": STEPS // 2, "sequences": max(COUNTS)}
    tables["semi_sync"]["num_islands"] = 1
    file = folder / f"sources-{count}.toml"
    file.write_text(tomli_w.dumps(tables))
    return file


def timed(*words: str, cwd: Path) -> float:
    began = time.perf_counter()
    subprocess.run([*COMMAND, *words], cwd=cwd, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


def measure(file: Path) -> tuple[float, float]:
    """Return the seconds of a step and of `status`."""
    run = file.parent / "outputs" / file.stem
    timed("run", file.name, "--ranks=1", cwd=file.parent)
    step_s = fmean(event["seconds"] for event in events(run / "island-0", "inner") if event["step"] > 10)
    status_s = median(timed("status", str(run), cwd=file.parent) for _ in range(5))
    shutil.rmtree(run)
    return step_s, status_s


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument(
        "--layers", type=int, default=6, help="fewer make the step shorter, and so the ratio worse"
    )
    arguments = parser.parse_args()
    require_counts(parser, arguments, "pairs", "layers")
    print(f"machine: {machine()}")
    ratios = []
    with tempfile.TemporaryDirectory() as folder:
        files = [write_run(Path(folder), count, arguments.layers) for count in COUNTS]
        for order in order_of_turns(arguments.pairs):
            figures = {side: measure(files[side]) for side in order}
            for side, (step_s, status_s) in sorted(figures.items()):
                print(
                    f"{COUNTS[side]} sources: step {1000 * step_s:.0f} ms, status {status_s:.2f} s",
                    flush=True,
                )
            ratios.append([many / few for few, many in zip(figures[0], figures[1], strict=True)])
    for name, values in zip(("step", "status"), zip(*ratios, strict=True), strict=True):
        print(f"{name}: {median(values):.2f} times, from {min(values):.2f} to {max(values):.2f}")


if __name__ == "__main__":
    main()
