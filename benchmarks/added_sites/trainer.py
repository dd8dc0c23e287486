"""Confirm the case of unequal steps through `torchtitan-diloco run`, with the inner rates that were best in the harness.

    python -m benchmarks.added_sites.trainer    # about 10 minutes. Run it again to resume.

The islands use blocking DiLoCo over gloo, and the small ones take a quarter of the steps per sync interval.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.added_sites import report
from benchmarks.added_sites.learner import HELD_OUT, SEEDS, WORKLOAD, prepare_corpus
from benchmarks.harness.events import events
from benchmarks.quality_study.settings import Settings
from benchmarks.study.tuning import file_digest
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import write_json

RESULTS = Path(__file__).parents[1] / "results" / "added_sites_trainer.json"
INTERVAL = "\n[semi_sync]\nsync_every = 20\n"  # as a flag, it would override the small islands' own
SMALL_ISLANDS = "\n[[islands]]\nid = 0\n" + "".join(
    f"[[islands]]\nid = {number}\nsemi_sync.sync_every = 5\n" for number in (1, 2)
)


def outer(lr: float, momentum: float, islands: int = 1) -> Settings:
    shape = {"semi_sync.method": "diloco", "semi_sync.num_islands": islands}
    return shape | {"semi_sync.outer.lr": lr, "semi_sync.outer.momentum": momentum}


ARMS: dict[str, tuple[float, Settings]] = {
    "alone: adaptive": (0.01, outer(0.8, 0.3) | {"semi_sync.outer.adaptive": True}),
    "data parallel: adaptive": (
        0.0125,
        outer(0.8, 0.3) | {"semi_sync.outer.adaptive": True, "training.local_batch_size": 6},
    ),
    "unequal steps: adaptive": (0.01, outer(0.8, 0.3, 3) | {"semi_sync.outer.adaptive": True}),
}
"""Name -> the inner rate and the other settings."""


def train(rate: float, settings: Settings, seed: int) -> float:
    """Return the final held-out loss. Raises UserError if the run fails, or if its islands end with different models."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "run.toml")
        file.write_text(
            WORKLOAD.file.read_text()
            + INTERVAL
            + SMALL_ISLANDS * (settings.get("semi_sync.num_islands", 1) > 1)
        )
        common = {"transport.kind": "gloo", "training.local_batch_size": 4, "optimizer.lr": rate}
        common |= {"validation.enable": True, "validation.freq": 10**6, "validation.sequences": HELD_OUT}
        common |= {"debug.seed": seed, "data.seed": seed, "debug.enable_structured_logging": False}
        common |= {"metrics.log_freq": 100, "job.dump_folder": folder}
        flags = [
            f"--{key}={value if isinstance(value, str) else json.dumps(value)}"
            for key, value in (common | settings).items()
        ]
        command = [sys.executable, "-m", "torchtitan_diloco", "run", str(file), *flags]
        done = subprocess.run(
            command, env=os.environ | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True, check=False
        )
        islands = sorted(Path(folder, "run").glob("island-*"))
        if done.returncode or len({events(each, "round")[-1]["digest"] for each in islands}) != 1:
            raise UserError(f"the run failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        steps = [events(each, "round")[-1]["step"] for each in islands]
        assert steps[1:] in ([], [steps[0] // 4] * 2), steps
        scores = [event for island in islands for event in events(island, "validation")]
        return float(max(scores, key=lambda event: event["step"])["loss"])


def main() -> int:
    stored, results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}, {}
    try:
        prepare_corpus()
        for name, (rate, settings) in ARMS.items():
            inputs = {"rates": [rate], "settings": settings, "base": file_digest(WORKLOAD.file)}
            is_stored = inputs.items() <= stored.get(name, {}).items()
            results[name] = stored[name] if is_stored else inputs | {"losses": [[]]}
            for seed in SEEDS[len(losses := results[name]["losses"][0]) :]:
                losses.append(train(rate, settings, seed))
                write_json(RESULTS, stored | results)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    print("\n".join(report.table(results)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
