"""Compare the CPU time of `export` with that of a plain load and write of the same weights.

    python -m benchmarks.export_cost [--layers N] [--ranks N] [--pairs N]

The ranks train a narrow Llama for one step with the method "none", so the weights are in a distributed checkpoint whose
index grows with the layers and the ranks. The plain program loads them with torch in one call and saves them with
safetensors. `export` also verifies the checkpoint's hashes, converts the names, and checks its config and tokenizer with
transformers. Each side is a new process, and its user and system time includes its imports. The sides take turns.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from benchmarks import paired

RUN = """
model = {{name = "llama3", n_layers = {layers}, dim = 64, n_heads = 4, n_kv_heads = 4, ffn_dim = 128}}
training = {{local_batch_size = 1, seq_len = 32, steps = 1, mixed_precision_param = "float32"}}
semi_sync = {{method = "none", num_islands = 1}}
data = {{held_out = 0.0, sources = [{{path = "corpus", prepare_from = "bundled:kjv"}}]}}
activation_checkpoint.mode = "none"
lr_scheduler.warmup_steps = 1
"""
PLAIN = """
import os
import torch
import torch.distributed.checkpoint as dcp
import torchtitan.models.llama3  # a program needs it for the tensors' Hugging Face names
from safetensors.torch import save_file

reader = dcp.FileSystemReader("outputs/run/island-0/checkpoint/step-1")
index = reader.read_metadata().state_dict_metadata
modules = ("layers.", "tok_embeddings.", "norm.", "lm_head.")
weights = {name: torch.empty(entry.size) for name, entry in index.items() if name.startswith(modules)}
dcp.load(weights, storage_reader=reader, no_dist=True)
os.mkdir("model")
save_file(weights, "model/model.safetensors")
"""
COMMAND = (sys.executable, "-m", "torchtitan_diloco")
SIDES = ((sys.executable, "-c", PLAIN), (*COMMAND, "export", "outputs/run", "--output=model", "--format=hf"))


def cpu_seconds(command: tuple[str, ...], folder: Path) -> float:
    environment = os.environ | {"OMP_NUM_THREADS": "1", "XDG_CACHE_HOME": str(folder / "cache")}
    before = os.times()
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    after = os.times()
    return after.children_user + after.children_system - before.children_user - before.children_system


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--layers", type=int, default=64)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()
    paired.require_counts(parser, options, "layers", "ranks", "pairs")
    ratios = []
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run.toml").write_text(RUN.format(layers=options.layers))
        cpu_seconds((*COMMAND, "run", "run.toml", f"--ranks={options.ranks}"), folder)
        start = psutil.cpu_times()
        for order in paired.order_of_turns(options.pairs):
            seconds = {}
            for side in order:
                seconds[side] = cpu_seconds(SIDES[side], folder)
                shutil.rmtree(folder / "model")
            ratios.append(seconds[1] / seconds[0])
            print(f"plain {seconds[0]:.1f} s, export {seconds[1]:.1f} s, ratio {ratios[-1]:.2f}", flush=True)
    low, high = paired.interval(ratios)
    print(f"median ratio {statistics.median(ratios):.2f} (95% interval {low:.2f} to {high:.2f})")
    print(f"{paired.machine()}, {paired.busy(start, psutil.cpu_times()):.0%} busy, including this benchmark")


if __name__ == "__main__":
    main()
