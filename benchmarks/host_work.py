"""Time a gateway's work on one fragment: subtract and encode, then merge two deltas, take the outer step and hash.

    python -m benchmarks.host_work [--threads 1 2 8]

The fragment has 64M values and the default codec, and torch has one thread, as under torchrun. The figures are the medians
of five slots, after two that touch the buffers.
"""

import argparse
import time
from statistics import median

import torch

from benchmarks.paired import machine
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig
from torchtitan_diloco.outer.delta import PseudoGradient
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels import buffer_pool, tiles
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.compression import Compressor

NUMEL = 64 << 20
WARM_SLOTS, TIMED_SLOTS = 2, 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    options = parser.parse_args()
    torch.set_num_threads(1)
    fragments = whole_model([TensorSpec("weight", (NUMEL,), torch.float32)])
    wire = Compressor(CodecConfig(wire="int4"), MergeConfig(), fragments, "run", 0, 2)
    local = tiles.Concatenated([buffer_pool.empty(NUMEL).normal_()])
    state = OuterState.found(fragments, OuterSGD(0.8, 0.5, True), [buffer_pool.empty(NUMEL).normal_()])

    def slot() -> tuple[float, float]:
        began = time.perf_counter()
        payload = wire.encode(0, state.slot, PseudoGradient(fragments[0], state.states[0].anchor, local))
        encoded = time.perf_counter()
        deltas = [Contribution(island=island, steps=1, tokens=1, payload=payload) for island in (0, 1)]
        result = state.outer_step(0, state.slot)(wire.merge(0, deltas)[0])
        state.commit(state.slot, 0, result, [0, 1], 1, {}, {})
        return encoded - began, time.perf_counter() - encoded

    print(machine())
    for threads in options.threads:
        tiles.use_cores(threads)
        times = [slot() for _ in range(WARM_SLOTS + TIMED_SLOTS)][WARM_SLOTS:]
        encode, step = (1e9 * median(each) / NUMEL for each in zip(*times, strict=True))
        print(f"{threads} threads: {encode:.2f} + {step:.2f} = {encode + step:.2f} ns per parameter")


if __name__ == "__main__":
    main()
