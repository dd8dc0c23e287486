"""Compare the final loss of a large model's default fragments and overlap with that of blocking syncs, on a CPU.

    python -m benchmarks.streaming_loss [--islands 2] [--steps 3000] [--seeds 1 2 3] [--warm-start 1000]

The Llama of 82,000 parameters of `speed_up` trains on the virtual clock, with the production hub and islands. Both arms have
the default codec and outer step, H = 20, and the same batches in the same order. They begin at the same partly
trained model, because runs from random weights differ by more than the effect. It needs Debian's dict-gcide.
"""

import argparse
from statistics import fmean

from benchmarks.speed_up import virtual
from benchmarks.speed_up.arms import DECAY, FREE_LINK, RATE, SMALL, WARM_START, Arm, Run
from harness.measured_settings import PUBLISHED_DILOCO
from harness.settings import run_config
from torchtitan_diloco.config.schema.fields import get

LARGE = run_config({"model.flavor": "1B", "transport.kind": "hub"})
OF_THE_MATHEMATICS = [
    key for key in PUBLISHED_DILOCO if key.startswith(("semi_sync.outer", "semi_sync.codec"))
]
KEYS = [*OF_THE_MATHEMATICS, "semi_sync.outer.fade_ratio", "semi_sync.apply", "semi_sync.sync_every"]
BLOCKING = {key: get(LARGE, key) for key in KEYS} | {RATE: 0.004, DECAY: 0.6}
STREAMING = BLOCKING | {key: get(LARGE, key) for key in ("semi_sync.fragments", "semi_sync.overlap")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--islands", type=int, default=2)
    parser.add_argument("--steps", type=int, default=3000)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument(
        "--warm-start", type=int, default=1000, help="steps of one model before both arms begin"
    )
    options = parser.parse_args()
    virtual.prepare(SMALL)
    arm = Arm("islands", "equal", (1.0,) * options.islands, FREE_LINK, SMALL)
    changes = []
    for seed in options.seeds:
        blocking, streaming = (
            virtual.train(Run(arm, options.steps, seed, each | {WARM_START: options.warm_start}))
            for each in (BLOCKING, STREAMING)
        )
        changes.append(streaming["loss"] / blocking["loss"] - 1)
        losses = f"blocking {blocking['loss']:.4f}, streaming {streaming['loss']:.4f} ({changes[-1]:+.2%})"
        print(
            f"seed {seed}: {losses}; merged tokens {blocking['merged']:,} and {streaming['merged']:,}",
            flush=True,
        )
    print(f"mean change {fmean(changes):+.2%}")


if __name__ == "__main__":
    main()
