"""How close does the mean of a run's milestones come to a run that decays its learning rate, and what does it need?

    python -m benchmarks.milestone_average loss      # needs Debian's dict-gcide
    python -m benchmarks.milestone_average memory    # needs 10 GB of disk in $TMPDIR

`loss` trains two real islands through a hub, twice for each seed: at a constant rate, and with a decay. It keeps the default
six of 50 milestones. `memory` exports milestones of Llama 3's flavor 1B, and reports each process's peak resident size.
"""

import argparse
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.speed_up.arms import SMALL
from benchmarks.speed_up.command import run_command
from benchmarks.speed_up.corpus import prepare_corpus
from benchmarks.speed_up.report import header, printed, row
from torchtitan_diloco import api
from torchtitan_diloco.cli.eval import Eval, measure
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.outer.fragments import fingerprint
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.commit_marker import hashed
from torchtitan_diloco.store.milestones import Content, MilestoneWriter, link_or_copy
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.workflows.export.model import BlankModel

STEPS = 1000
SETTINGS = {
    "training.steps": STEPS,
    "training.local_batch_size": 16,
    "optimizer.name": "Muon",
    "optimizer.lr": 0.016,
    "lr_scheduler.warmup_steps": 20,
    "lr_scheduler.decay_type": "linear",
    "lr_scheduler.min_lr_factor": 0.0,
    "semi_sync.num_islands": 2,
    "semi_sync.sync_every": 10,
    "milestones.interval": STEPS // 50,
}
CONSTANT = {"lr_scheduler.decay_ratio": 0.0, "semi_sync.outer.fade_ratio": 0.001}
DECAYED = {"lr_scheduler.decay_ratio": 0.6}
LARGE = '[model]\nname = "llama3"\nflavor = "1B"\nhf_assets_path = "bundled:bpe2048"\n[semi_sync]\nfragments = 20\n'
MILESTONES = 6


def loss_table(folder: Path, seeds: Sequence[int]) -> Iterator[str]:
    prepare_corpus(SMALL)
    yield from header("Seed", "Last milestone", "`--average auto`", "All six", "Decayed run", "Gap closed")
    for seed in seeds:
        constant, decayed = (
            train(folder / f"{name}-{seed}", seed, settings)
            for name, settings in (("constant", CONSTANT), ("decayed", DECAYED))
        )
        last, auto, widest = (held_out_loss(constant, average) for average in (None, "auto", MILESTONES))
        goal = held_out_loss(decayed, None)
        closed = (last - auto) / (last - goal)
        yield row(seed, *(f"{loss:.3f}" for loss in (last, auto, widest, goal)), f"{closed:.0%}")


def train(run: Path, seed: int, settings: dict[str, float]) -> Path:
    own = {"job.dump_folder": str(run.parent), "job.name": run.name, "debug.seed": seed, "data.seed": seed}
    return api.train(SMALL.path, SETTINGS | settings | own, quiet=True, reuse=True).folder


def held_out_loss(run: Path, average: Any) -> float:
    chosen, score, _ = measure(Eval(run=run, hub=True, average=average, batch_size=64))
    print(f"{score.loss:.4f}: {chosen.describe()}", file=sys.stderr)
    return score.loss


def memory_table(folder: Path) -> Iterator[str]:
    parameters, fragment_bytes = write_milestones(folder)
    print(f"{parameters:,} parameters; the largest fragment has {fragment_bytes / 1e9:.2f} GB")
    yield from header("Milestones", "Peak memory")
    for options in ([], ["--average", str(MILESTONES)]):
        output = folder / "model"
        peak = peak_of("export", str(folder), "--output", str(output), "--format", "safetensors", *options)
        shutil.rmtree(output)
        yield row(options[-1] if options else 1, f"{peak / 1e9:.2f} GB")


def peak_of(*words: str) -> int:
    """Run a command of the package, and return its peak resident bytes. ``ru_maxrss`` would include this process's peak."""
    process = subprocess.Popen([sys.executable, "-m", "torchtitan_diloco", *words], stdout=sys.stderr)
    peak = 0
    while process.poll() is None:
        status = Path(f"/proc/{process.pid}/status").read_text()
        if found := re.search(r"VmHWM:\s*(\d+) kB", status):
            peak = 1024 * int(found[1])
        time.sleep(0.05)
    assert process.returncode == 0
    return peak


def write_milestones(folder: Path) -> tuple[int, int]:
    """Return the parameters and the bytes of the largest fragment. All milestones link to the same files, to save disk."""
    cpu.install()
    (folder / "config.toml").write_text(LARGE)
    config = load_config(folder / "config.toml").config
    fragments = partition(config.semi_sync, BlankModel(config).specs)
    state = OuterState.found(
        fragments, OuterSGD(1.0, 0.0, False), [torch.rand(each.numel) for each in fragments]
    )
    outer = state.describe()
    anchors = {name: tensor for name, tensor in state.tensors().items() if name.startswith("anchor")}
    write_outer(folder / "state", {"outer": outer, "own": {"layout": fingerprint(fragments)}}, anchors)
    files = {file.name: hashed(file) for file in (folder / "state").iterdir()}

    def link(target: Path) -> Content:
        for name in files:
            link_or_copy(folder / "state" / name, target / name)
        return files, outer, None

    writer = MilestoneWriter(folder / "milestones", interval=1, keep=0)
    for step in range(100, 100 + MILESTONES):
        writer.offer(step, link)
    sizes = [each.numel for each in fragments]
    return sum(sizes), 4 * max(sizes)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", choices=["loss", "memory"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument(
        "--folder", type=Path, help="keep the runs of `loss` here, and reuse those that are there"
    )
    options = parser.parse_args(argv)
    with TemporaryDirectory() as scratch:
        if options.table == "loss":
            print(printed(loss_table(options.folder or Path(scratch), options.seeds)))
        else:
            print(printed(memory_table(Path(scratch))))


if __name__ == "__main__":
    run_command(main)
