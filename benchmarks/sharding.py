"""Time the check of an island's sharding at 1,024 ranks and 400 tensors: python -m benchmarks.sharding"""

import sys
import time

import torch

from torchtitan_diloco.island.sharding import Box, Layout, Report

SHAPE, DATA_PARALLEL, TENSOR_PARALLEL, TENSORS = (8192, 4096), 128, 8, 400
LIMIT_S = 2.0


def main() -> int:
    height, width = SHAPE[0] // DATA_PARALLEL, SHAPE[1] // TENSOR_PARALLEL
    boxes = [
        Box((row * height, column * width), (height, width))
        for row in range(DATA_PARALLEL)
        for column in range(TENSOR_PARALLEL)
    ]
    reports = [Report.of({f"t{i}": (SHAPE, torch.float32, box) for i in range(TENSORS)}, ()) for box in boxes]
    began = time.process_time()
    Layout.of(reports)
    seconds = time.process_time() - began
    print(f"{len(reports)} ranks, {TENSORS} tensors: {seconds:.2f} CPU seconds (limit {LIMIT_S:g})")
    return int(seconds > LIMIT_S)


if __name__ == "__main__":
    sys.exit(main())
