"""Compare the held-out loss of islands and of data-parallel training on equal tokens, with the real trainer on one GPU.

    python -m benchmarks.gpu_quality train ARM:SEED ... --results FILE    add runs to the file
    python -m benchmarks.gpu_quality --results FILE [--picture FILE]      print its results, and draw their curves

A Llama of 18.7M parameters trains with AdamW on the source files that are installed beside PyTorch, so nothing is
downloaded. Every arm has the same total batch, schedule and inner rate, which were not tuned. The islands divide the
batch, sync every 20 steps and share the GPU. They have fixed data shards and no token budget, so that no arm depends on
timing. The arms are:

    parallel        one trainer with the whole batch
    N               N islands with the defaults of a small model: one fragment, which blocks training
    N-streaming     with the fragments and the overlap that a large model gets by default
    N-torchft       with TorchTitan's outer settings for TorchFT: fp32 deltas, a rate of 0.7 and a momentum of 0.9

The curves score the global model, which changes only at a sync. "Against blocking" compares a variant with the arm N.
A file holds the runs of one size. The first command measures on a GPU, and the second is a trial for a CPU:

    python -m benchmarks.gpu_quality train parallel:1 2:1 4:1 2-torchft:1 4-torchft:1 --results quality.jsonl
    python -m benchmarks.gpu_quality train parallel:1 2:1 --results trial.jsonl \\
        --steps 40 --batch 4 --dim 64 --layers 1 --eager
"""

import argparse
import hashlib
import importlib.util
import json
import random
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import tomli_w

from benchmarks.paired import require_counts
from harness.events import events

COMMAND = [sys.executable, "-m", "torchtitan_diloco"]
SUFFIXES = (".py", ".pyi", ".h", ".hpp", ".cuh", ".md")
VOCABULARY = 8192
SEQ_LEN = 512
CHARACTERS_PER_TOKEN = 4
LONGEST_FILE = 100_000
VALIDATIONS = 6
BASELINE = "parallel"
VARIANTS: dict[str, dict[str, Any]] = {
    "": {},
    "streaming": {"fragments": 10, "overlap": 4},
    "torchft": {"codec": {"wire": "fp32"}, "outer": {"adaptive": False, "lr": 0.7, "momentum": 0.9}},
}
SIZE = ("steps", "batch", "dim", "layers")
"""The options in which runs must agree to be compared."""


class Run(NamedTuple):
    arm: str
    islands: int
    variant: str
    seed: int


def parse_run(text: str) -> Run:
    match = re.fullmatch(rf"({BASELINE}|([1-9][0-9]*)(?:-(\w+))?):([0-9]+)", text)
    if not match or (match[3] or "") not in VARIANTS:
        arms = ", ".join(f"N-{variant}" if variant else "N" for variant in VARIANTS)
        raise argparse.ArgumentTypeError(f"{text!r} is not like 2:1; the arms are {BASELINE}, {arms}")
    arm, count, variant, seed = match.groups()
    return Run(arm, int(count or 1), variant or "", int(seed))


def size_of(options: argparse.Namespace) -> str:
    return " ".join(f"--{name}={getattr(options, name)}" for name in SIZE)


def read_results(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def prepare(folder: Path, tokens: int) -> None:
    """Tokenize enough distinct files for one pass, with a tokenizer that is trained on some of them."""
    import tokenizers
    import torch

    files = sorted(path for path in Path(torch.__file__).parents[1].rglob("*") if path.suffix in SUFFIXES)
    random.Random(0).shuffle(files)
    texts: dict[bytes, str] = {}
    size = 0
    for path in filter(Path.is_file, files):
        text = path.read_text(errors="ignore")[:LONGEST_FILE]
        digest = hashlib.sha256(text.encode()).digest()
        if text.strip() and digest not in texts:
            texts[digest] = text
            size += len(text)
        if size > CHARACTERS_PER_TOKEN * tokens:
            break
    (folder / "tokenizer").mkdir(parents=True, exist_ok=True)
    (folder / "text.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts.values()))
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    sample = list(texts.values())[:1500]
    tokenizer.train_from_iterator(sample, VOCABULARY, special_tokens=["<s>", "</s>"], show_progress=False)
    tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
    (folder / "tokenizer/tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    options = ["--input=text.jsonl", "--tokenizer=tokenizer", f"--seq-len={SEQ_LEN}", "--output=corpus"]
    subprocess.run([*COMMAND, "data", "prepare", *options], cwd=folder, check=True)


def run_file(run: Run, options: argparse.Namespace) -> dict[str, Any]:
    arm, islands, variant, seed = run
    sync = {"method": "none"} if arm == BASELINE else {"num_islands": islands, **VARIANTS[variant]}
    dim, steps = options.dim, options.steps
    shape = {"dim": dim, "n_layers": options.layers, "n_heads": dim // 64, "ffn_dim": dim * 10 // 3}
    return {
        "job": {"name": f"{arm}-{seed}"},
        "model": {"name": "llama3", "vocab_size": VOCABULARY, "hf_assets_path": "tokenizer", **shape},
        "data": {"held_out": 0.01, "assignment": "shards", "seed": seed, "sources": [{"path": "corpus"}]},
        "training": {"seq_len": SEQ_LEN, "steps": steps, "local_batch_size": options.batch // islands},
        "optimizer": {"lr": 3e-3},
        "lr_scheduler": {"warmup_steps": steps // 12, "decay_ratio": 0.6},
        "activation_checkpoint": {"mode": "none"},
        "compile": {"enable": not options.eager},
        "checkpoint": {"enable": False},
        "validation": {"enable": True, "sequences": 4 * options.batch, "freq": steps // VALIDATIONS},
        "debug": {"seed": seed},
        "semi_sync": sync,
    }


def train(run: Run, folder: Path, options: argparse.Namespace) -> bool:
    """Train one arm, and append its curve to the results. Return False if it fails."""
    settings = run_file(run, options)
    name = settings["job"]["name"]
    (folder / f"{name}.toml").write_text(tomli_w.dumps(settings))
    command = [*COMMAND, "run", f"{name}.toml", "--max-restarts=0"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"{name} has failed:", done.stdout[-2000:], done.stderr[-2000:], sep="\n", flush=True)
        return False
    islands = sorted((folder / "outputs" / name).glob("island-*"))
    result = {
        "arm": run.arm,
        "seed": run.seed,
        "size": size_of(options),
        "step_tokens": options.batch * SEQ_LEN,
        "curve": [[event["step"], round(event["loss"], 5)] for event in events(islands[0], "validation")],
        "outliers": sum(len(events(island, "outlier")) for island in islands),
    }
    with open(options.results, "a") as file:
        print(json.dumps(result), file=file)
    print(result, flush=True)
    return True


def table(results: list[dict[str, Any]]) -> str:
    """Give each arm's final losses, and their mean change against the baselines of the same seeds."""
    losses: dict[str, dict[int, float]] = defaultdict(dict)
    for result in sorted(results, key=lambda each: (each["arm"] != BASELINE, each["arm"], each["seed"])):
        losses[result["arm"]][result["seed"]] = result["curve"][-1][1]

    def change(arm: str, baseline: str) -> str:
        seeds = losses[arm].keys() & losses.get(baseline, {}).keys() if arm != baseline else ()
        return (
            f"{fmean(losses[arm][seed] / losses[baseline][seed] for seed in seeds) - 1:+.2%}" if seeds else ""
        )

    lines = [
        "| Arm | Held-out loss of each seed | Against data parallel | Against blocking |",
        "|---|---|---|---|",
    ]
    for arm, by_seed in losses.items():
        listed = ", ".join(f"{loss:.3f}" for loss in by_seed.values())
        lines.append(
            f"| `{arm}` | {listed} | {change(arm, BASELINE)} | {change(arm, arm.partition('-')[0])} |"
        )
    return "\n".join(lines)


def draw(results: list[dict[str, Any]], picture: Path) -> None:
    """Draw the curves of the first seed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    seed = min(result["seed"] for result in results)
    for result in sorted(results, key=lambda each: each["curve"][-1][1], reverse=True):
        if result["seed"] == seed:
            steps, losses = zip(*(point for point in result["curve"] if point[0] > 1), strict=True)
            count, _, variant = result["arm"].partition("-")
            label = "data parallel" if count == BASELINE else f"{count} islands"
            label += {"": "", "streaming": ", streaming", "torchft": ", TorchFT's outer settings"}[variant]
            style = {"": "-", "streaming": ":", "torchft": "--"}[variant]
            axes.plot([step * result["step_tokens"] / 1e6 for step in steps], losses, style, label=label)
    axes.set(xlabel="Million tokens", ylabel="Held-out loss")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(picture, dpi=110)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("action", nargs="?", choices=["train"])
    parser.add_argument("runs", nargs="*", type=parse_run, metavar="ARM:SEED")
    parser.add_argument("--results", type=Path, required=True, help="a file with one line for each run")
    parser.add_argument("--picture", type=Path, help="draw the curves into this file; needs matplotlib")
    parser.add_argument("--workspace", type=Path, help="keep the corpus and the runs in this folder")
    parser.add_argument("--jobs", type=int, default=4, help="runs at a time (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=900, help="of each run (default: %(default)s)")
    parser.add_argument(
        "--batch", type=int, default=128, help="sequences per step, over all islands (default: %(default)s)"
    )
    parser.add_argument("--dim", type=int, default=384, help="the model's width (default: %(default)s)")
    parser.add_argument("--layers", type=int, default=6, help="the model's depth (default: %(default)s)")
    parser.add_argument("--eager", action="store_true", help="do not compile the model, as on a CPU")
    options = parser.parse_args()
    require_counts(parser, options, "jobs", *SIZE)
    results = read_results(options.results)
    if not (results or options.action):
        parser.error(f"{options.results} has no runs; add some with `train`")
    if not options.results.parent.is_dir():
        parser.error(f"--results: {options.results.parent} is not a folder; create it")
    if options.picture and not importlib.util.find_spec("matplotlib"):
        parser.error('--picture needs matplotlib; run `pip install ".[benchmarks]"`')
    if options.runs and results and results[0]["size"] != size_of(options):
        parser.error(
            f"{options.results} has runs with {results[0]['size']}; use those options or another file"
        )
    for run in options.runs:
        if options.batch % run.islands:
            parser.error(
                f"{run.islands} islands cannot share --batch {options.batch} equally; give a multiple"
            )
    return options


def main() -> None:
    options = parse_options()
    succeeded = []
    if options.action:
        with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(options.jobs) as pool:
            # Another size needs another corpus, and must not find these runs.
            folder = (options.workspace or Path(scratch)) / "-".join(
                str(getattr(options, key)) for key in SIZE
            )
            if not (folder / "corpus").exists():
                prepare(folder, options.steps * options.batch * SEQ_LEN)
            succeeded = list(pool.map(lambda run: train(run, folder, options), dict.fromkeys(options.runs)))
    if results := read_results(options.results):
        print(table(results))
        if options.picture:
            draw(results, options.picture)
    if not all(succeeded):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
