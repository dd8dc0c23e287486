"""Does a second site of a third of the speed help a Lighthouse run that keeps pace?

Real trainers and a real Lighthouse run on loopback. The model is a Llama of one layer. Sleeps
stretch the steps to the sites' speeds. Tokens per second are those that were merged between the first sync and the last.

For the loss, the fast site trains alone for as many steps as fit into the whole time of the two sites, without any cost
of syncs. It runs with and without the outer loop, and the better result counts. All arms have the inner learning rate
that is best for the lone site on seed 0.
"""

import argparse
import json
import math
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any

import tomli_w

from harness.events import events
from harness.measured_settings import LIGHT_ADAPTIVE_STEP, LOCAL_RUN
from harness.ports import free_port
from harness.settings import Settings, with_settings
from torchtitan_diloco import train
from torchtitan_diloco.data.preparing.prepare import prepare

RATES = (0.003, 0.006, 0.012)
FAST_S = 0.06
SLOW_S = 3 * FAST_S
SYNC = {
    "semi_sync.sync_every": 100,
    "semi_sync.keep_pace": True,
    "lighthouse.first_island": 0,
    "transport.streams": 1,
    "checkpoint.enable": False,
    "validation.enable": True,
    "validation.sequences": 0,
}
BASE = """
model = {{ name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 96, hf_assets_path = "bundled:bpe2048" }}
data = {{ held_out = 0.01, sources = [{{ path = "{corpus}" }}] }}
training = {{ local_batch_size = 2, seq_len = 32, mixed_precision_param = "float32" }}
lr_scheduler = {{ warmup_steps = 50, decay_ratio = 0.2 }}
validation.freq = 100000
activation_checkpoint.mode = "none"
loss.num_chunks = 1
debug.enable_structured_logging = false
"""


def site(folder: Path, words: list[str], step_s: float, swaps_after_s: float) -> None:
    """Train one island. After ``swaps_after_s``, a fast one becomes slow and a slow one fast."""
    from torchtitan_diloco.island.fault_injection import StepInjector

    def rest(_: StepInjector, began: float, __: Any) -> None:
        if next(steps) == 0:
            (folder / "began").open("a").close()
        has_swapped = time.time() - (folder / "began").stat().st_mtime > swaps_after_s
        seconds = FAST_S + SLOW_S - step_s if has_swapped else step_s
        time.sleep(max(0.0, began + seconds - time.monotonic()))

    steps = count()
    StepInjector.after_step = rest
    os.chdir(folder)
    with open("log", "a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.update(
        RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port())
    )
    train.main(["--job.config_file", "run.toml", *words])


def run(
    scratch: Path, step_times: Sequence[float], settings: Settings, swaps_after_s: float = math.inf
) -> Settings:
    """Train to the end, and return the merged tokens per second, the seconds and the held-out loss."""
    folder = Path(tempfile.mkdtemp(dir=scratch))
    address = {"lighthouse.address": f"http://127.0.0.1:{free_port()}"}
    base = tomllib.loads(BASE.format(corpus=scratch / "corpus"))
    tables = with_settings(base, LOCAL_RUN | LIGHT_ADAPTIVE_STEP | SYNC | address)
    (folder / "run.toml").write_text(tomli_w.dumps(tables))
    words = [
        f"--{key}={value}" for key, value in (settings | {"semi_sync.num_islands": len(step_times)}).items()
    ]
    sites = [
        multiprocessing.Process(
            target=site, args=(folder, [*words, f"--island.id={i}"], step_s, swaps_after_s)
        )
        for i, step_s in enumerate(step_times)
    ]
    command = [sys.executable, "-m", "torchtitan_diloco", "lighthouse", "run.toml"]
    with subprocess.Popen(
        command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as lighthouse:
        try:
            for each in sites:
                each.start()
            for each in sites:
                each.join()
        finally:
            lighthouse.terminate()
    if any(each.exitcode for each in sites):
        raise SystemExit((folder / "log").read_text()[-3000:])
    island = folder / "outputs/run/island-0"
    result = {"loss": events(island, "validation")[-1]["loss"]}
    if step_times[0]:
        first, *_, last = events(island, "round")
        result["tokens_per_s"] = (last["total_tokens"] - first["total_tokens"]) / (last["t"] - first["t"])
        result["step_s"] = (last["t"] - first["t"]) / (last["step"] - first["step"])
    print(
        json.dumps({"step_times": step_times, "swaps": swaps_after_s < math.inf, **settings, **result}),
        flush=True,
    )
    return result


def compare_rates(scratch: Path, steps: int) -> None:
    short = {"training.steps": 400}
    alone = run(scratch, [FAST_S], short)
    arms = {
        "without keep_pace": (short | {"semi_sync.keep_pace": "false"}, math.inf),
        "with keep_pace": ({"training.steps": steps}, math.inf),
        "with swapped speeds": ({"training.steps": steps}, FAST_S * steps / 2),
    }
    for name, (settings, swaps_after_s) in arms.items():
        both = run(scratch, [FAST_S, SLOW_S], settings, swaps_after_s)
        print(
            f"{name}: {both['tokens_per_s'] / alone['tokens_per_s']:.3f} times the fast site's tokens per second"
        )


def alone_loss(scratch: Path, settings: Settings) -> float:
    plain = {"semi_sync.method": "none", "semi_sync.keep_pace": "false", "semi_sync.outer.adaptive": "false"}
    return min(run(scratch, [0.0], settings | more)["loss"] for more in ({}, plain))


def best_lr_alone(scratch: Path, steps: int) -> float:
    settings = {"training.steps": steps, "debug.seed": 0}
    return min(RATES, key=lambda lr: run(scratch, [0.0], settings | {"optimizer.lr": lr})["loss"])


def compare_losses(scratch: Path, steps: int, lr: float, seed: int) -> None:
    settings = {"optimizer.lr": lr, "debug.seed": seed, "data.seed": seed}
    both = run(scratch, [FAST_S, SLOW_S], settings | {"training.steps": steps})
    alone = alone_loss(scratch, settings | {"training.steps": round(steps * both["step_s"] / FAST_S)})
    print(f"seed {seed}: held-out loss {both['loss']:.3f} on two sites, and {alone:.3f} on the fast one")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("figure", choices=["rate", "loss"])
    parser.add_argument("--steps", type=int, default=1600)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    options = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    train.import_trainer()  # once, for all forked sites
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        prepare(["bundled:kjv"], "bundled:bpe2048", 32, scratch / "corpus")
        if options.figure == "rate":
            compare_rates(scratch, options.steps)
        else:
            lr = best_lr_alone(scratch, options.steps)
            for seed in options.seeds:
                compare_losses(scratch, options.steps, lr, seed)


if __name__ == "__main__":
    main()
