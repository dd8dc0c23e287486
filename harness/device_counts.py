"""Count host synchronizations, copies and collectives on the simulated accelerator, beside TorchTitan's own trainer.

    python -m tests.simulator python -m harness.device_counts

One island of two ranks trains selftest's model. Copies are those beyond TorchTitan's, per shard and sync interval.
A drain is a wait of the training thread for all of its kernels. An ordinary step is one that copies no fragment.
The guard reads the losses, but its margin is so wide that the noise of
these tiny batches starts no comparison, which would copy every shard.
"""

import argparse
import json
import os
import tempfile
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from statistics import mode
from typing import Any

from torchtitan_diloco.workflows.run.selftest.trial import Trial

SYNC_EVERY, LAYERS = 20, 2
MATRICES = 5 * LAYERS
COUNTED = range(SYNC_EVERY + 4, 3 * SYNC_EVERY + 4)
"""The steps of two sync intervals, after the first interval's one-time work."""
COMMON = (
    f"--islands=1 --ranks=2 --max-restarts=0 --training.steps={COUNTED.stop + 1} --semi_sync.sync_every={SYNC_EVERY} "
    f"--training.seq_len=16 --model.n_layers={LAYERS} --metrics.log_freq=1000 --validation.enable=false "
    "--checkpoint.enable=false --semi_sync.guard.loss_rise=10"
)
OUTER_LOOPS = {
    "diloco": "--semi_sync.method=diloco",
    "streaming": "--semi_sync.fragments=2 --semi_sync.overlap=1 --semi_sync.mix_alpha=0.5 --island.gateways=2",
    "large": "--semi_sync.fragments=10 --semi_sync.overlap=4 --semi_sync.keep_pace=true",
    "decoupled": "--semi_sync.method=decoupled --semi_sync.fragments=5 --transport.kind=hub --debug.pace_step_seconds=0.2",
    "skipping": "--semi_sync.method=diloco --semi_sync.guard.skip_bad_steps=true",
    "gossip": "--semi_sync.method=gossip --semi_sync.gossip.js_probe_every=0",
}
ARMS = {
    "torchtitan": "--semi_sync.method=none",
    **OUTER_LOOPS,
    "muon": "--semi_sync.method=none --optimizer.name=Muon",
}


def count_steps() -> None:
    """Make this rank append the simulator's counters to a file before each step. Called from ``sitecustomize``."""
    import torch

    from torchtitan_diloco.titan.api import Trainer
    from torchtitan_diloco.trainer import DiLoCoTrainer

    arm, step = os.environ["COUNTED_ARM"], DiLoCoTrainer.train_step
    if arm == "torchtitan":
        step = Trainer.train_step
        for name in ("forward_backward_step", "should_continue_training"):
            setattr(DiLoCoTrainer, name, getattr(Trainer, name))

    def counted(trainer: Any, batches: Any) -> None:
        shard = sum(p.to_local().nbytes for part in trainer.model_parts for p in part.parameters())
        with open(f"{arm}-{os.environ['RANK']}.jsonl", "a") as file:
            print(json.dumps([trainer.step, shard, torch.sim.counters()]), file=file)
        step(trainer, batches)

    DiLoCoTrainer.train_step = counted


def read_steps(path: Path) -> tuple[int, list[Counter[str]]]:
    """Return a rank's shard size in bytes, and the counts of each counted step."""
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    before = {step: Counter(counters) for step, _, counters in rows}
    return rows[0][1], [before[step + 1] - before[step] for step in COUNTED]


def figures(folder: Path, arm: str, rank: int) -> dict[str, float]:
    (shard, steps), (_, plain) = (read_steps(folder / f"{name}-{rank}.jsonl") for name in (arm, "torchtitan"))
    added, synced = sum(steps, Counter()) - sum(plain, Counter()), shard * len(COUNTED) / SYNC_EVERY
    copied = [step["bytes_to_host"] + step["bytes_to_device"] for step in steps]
    ordinary = [step for step, nbytes in zip(steps, copied, strict=True) if nbytes == min(copied)]
    return {
        "host syncs per ordinary step": mode(step["host_syncs"] for step in ordinary),
        "drains per interval": added["drains"] * SYNC_EVERY / len(COUNTED),
        "shard copies on the training stream": round(added["bytes_on_default_stream"] / synced, 2),
        "shard copies to host": round(added["bytes_to_host"] / synced, 2),
        "shard copies to device": round(added["bytes_to_device"] / synced, 2),
        "collectives per matrix": added["collectives"] / len(COUNTED) / MATRICES,
    }


def measure(folder: Path, simulator: Mapping[str, str]) -> dict[str, dict[str, float]]:
    """Return each arm's figures on the worse of its ranks."""
    hook = (
        "import os\nif 'RANK' in os.environ:\n from harness.device_counts import count_steps\n count_steps()"
    )
    (folder / "sitecustomize.py").write_text(hook)
    environment, results = dict(simulator), {}
    environment["PYTHONPATH"] += f"{os.pathsep}{folder}"
    for arm, words in ARMS.items():
        options = dict(word.removeprefix("--").split("=") for word in f"{COMMON} {words}".split())
        Trial(folder, arm, options, environment | {"COUNTED_ARM": arm}).run()
        first, second = (figures(folder, arm, rank) for rank in (0, 1))
        results[arm] = {name: max(first[name], second[name]) for name in first}
    return results


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    if "simulator" not in os.environ.get("PYTHONPATH", ""):
        raise SystemExit(__doc__)
    with tempfile.TemporaryDirectory() as scratch:
        for arm, counts in measure(Path(scratch), os.environ).items():
            print(f"{arm:<11}", "; ".join(f"{name} {value:g}" for name, value in counts.items()))
