"""Compare ways to send deltas and results in four bits: the error of the merged delta, and the held-out loss.

    python -m benchmarks.rounding            # about 4 CPU-minutes; needs dict-gcide
    python -m benchmarks.rounding --seeds 0  # errors only

Four islands train the quality study's character model with the Decoupled DiLoCo paper's method and merge rules. All arms have
the same outer settings, weights and batches. The errors come from replaying the deltas of one float32 run through each arm.
"round" is RMS(merged - exact) / RMS(exact) over all rounds. "sum" is the same for the sum of the rounds, which error
feedback corrects.
"""

import argparse
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence
from typing import Any
from unittest import mock

import torch

from benchmarks.quality_study.arms import recipe_settings
from benchmarks.quality_study.training import train
from benchmarks.quality_study.workload import Characters
from harness.settings import Settings, section
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.net.hub_messages import HUB
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels.flat_view import Flat, Values, whole
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.planning.traffic import payload_bytes
from torchtitan_diloco.semi_sync.compression import Compressor

FP4 = {"wire": "fp4_e3m0"}
ARMS: dict[str, Settings] = {
    "fp32": {"wire": "fp32"},
    "fp4": FP4,
    "fp4, int8 result": FP4 | {"result": "int8"},
    "fp4, result feedback": FP4 | {"result_feedback": True},
    "fp4, error feedback": FP4 | {"error_feedback": True},
    "int4": {"wire": "int4"},
}
TRAINING = {
    "semi_sync.num_islands": 4,
    "semi_sync.outer.lr": 0.35,
    "semi_sync.outer.momentum": 0.7,
    "optimizer.lr": 0.014,
}
FRAGMENTS = 2


class Recording:
    """The deltas of a run, by slot and island."""

    def __init__(self) -> None:
        self.fragments: Sequence[Fragment] = ()
        self.deltas: dict[int, dict[int, torch.Tensor]] = defaultdict(dict)

    def record(self, workload: Characters, settings: Settings) -> None:
        recording = self

        class Recorder(Compressor):
            def __init__(
                self, codec: Any, merge: Any, fragments: Any, run_id: str, island: int, *more: Any
            ) -> None:
                super().__init__(codec, merge, fragments, run_id, island, *more)
                recording.fragments, self.island = fragments, island

            def encode(
                self, fragment: int, slot: int, delta: Values, **moments: torch.Tensor
            ) -> torch.Tensor:
                values = recording.deltas[slot][self.island] = whole(delta).clone()
                return super().encode(fragment, slot, Flat(values.clone()), **moments)

        with mock.patch("torchtitan_diloco.semi_sync.loop_state.Compressor", Recorder):
            train(workload, settings, seed=0)

    def replay(self, sync: SemiSyncConfig) -> list[torch.Tensor]:
        """Return each fragment's merged deltas, ``[rounds, values]``."""
        wires = {
            island: Compressor(sync.codec, sync.merge, self.fragments, "run", island, sync.num_islands)
            for island in (HUB, *range(sync.num_islands))
        }
        hub, merged = wires[HUB].merge, defaultdict(list)
        for slot, deltas in sorted(self.deltas.items()):
            index = slot % len(self.fragments)
            sent = [
                Contribution(i, 1, 1, wires[i].encode(index, slot, Flat(d.clone())))
                for i, d in deltas.items()
            ]
            result, _ = hub.own(index, slot, range(len(hub.sizes(index))), sent)
            merged[index].append(hub.decode(index, result).whole().clone())
            for wire in wires.values():
                wire.settle(index, slot, committed=True, counted=True)
        return [torch.stack(rounds) for rounds in merged.values()]


def relative_error(found: Sequence[torch.Tensor], exact: Sequence[torch.Tensor]) -> float:
    left, right = (torch.cat([tensor.flatten() for tensor in side]) for side in (found, exact))
    return float((left - right).norm() / right.norm())


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seeds", type=int, default=3, help="training runs per arm")
    seeds, workload = range(1, parser.parse_args(argv).seeds + 1), Characters()
    torch.set_num_threads(1)
    common = recipe_settings(workload.size.sync_every, FRAGMENTS) | TRAINING
    common = {key: value for key, value in common.items() if not key.startswith("semi_sync.codec.")}
    arms = {name: common | section("semi_sync.codec", codec) for name, codec in ARMS.items()}
    recording = Recording()
    recording.record(workload, arms["fp32"])
    exact = recording.replay(workload.config(arms["fp32"]).semi_sync)
    tokens: set[int] = set()
    print(f"{'arm':22} {'bytes up':>8} {'down':>6} {'round':>6} {'sum':>6}  mean loss (seeds)")
    for name, settings in arms.items():
        sync = workload.config(settings).semi_sync
        found, (up, down) = recording.replay(sync), payload_bytes(sync)
        total = relative_error([rounds.sum(0) for rounds in found], [rounds.sum(0) for rounds in exact])
        runs = [train(workload, settings, seed) for seed in seeds]
        tokens |= {run.tokens for run in runs}
        if len(tokens) > 1:
            raise RuntimeError(f"the runs have merged different numbers of tokens: {sorted(tokens)}")
        line = f"{name:22} {up:8.2f} {down:6.2f} {relative_error(found, exact):6.1%} {total:6.1%}"
        if runs:
            losses = ", ".join(f"{run.loss:.4f}" for run in runs)
            line += f"  {statistics.mean(run.loss for run in runs):.4f} ({losses})"
        print(line, flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
