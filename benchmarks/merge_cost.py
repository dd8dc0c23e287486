"""Time the merge rules on one matrix and one thread, and compare fast Iso-C with the SVD.

    python -m benchmarks.merge_cost --rules iso_c iso_c_fast    # 9 minutes

The deltas are Gaussian. An SVD's time depends on the matrix's orientation, so both are timed.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Sequence
from itertools import product

import torch

from benchmarks.paired import machine, require_counts
from torchtitan_diloco.outer.merge.cost import merge_s
from torchtitan_diloco.outer.merge.registry import merge_rule, merge_tensor
from torchtitan_diloco.outer.merge.rules import MergeContext
from torchtitan_diloco.outer.registry import MERGE, SHIPPED

RULES = [rule for rule in SHIPPED[MERGE] if rule not in ("mean", "rda")]  # hub_recipe times these two


def cpu_seconds(rule: str, deltas: Sequence[torch.Tensor], block: int) -> float:
    fisher = [delta.square() for delta in deltas] if merge_rule(rule).needs_fisher else []
    context = MergeContext(iso_c_block=block, fisher=fisher)
    began = time.process_time()
    merge_tensor(merge_rule(rule), deltas, [1 / len(deltas)] * len(deltas), context)
    return time.process_time() - began


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--rules", nargs="+", default=RULES, choices=RULES)
    counts = {"rows": 5120, "columns": 17408, "block": MergeContext().iso_c_block, "islands": 2, "repeats": 1}
    for name, default in counts.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    args = parser.parse_args(argv)
    require_counts(parser, args, *counts)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    print(f"machine: {machine()}")
    for shape in dict.fromkeys([(args.rows, args.columns), (args.columns, args.rows)]):
        deltas = [torch.randn(shape) for _ in range(args.islands)]
        timed: dict[str, list[float]] = {rule: [] for rule in args.rules}
        for _, rule in product(range(args.repeats), timed):  # in turns, so that drift affects all rules
            timed[rule].append(cpu_seconds(rule, deltas, args.block))
        for rule, seconds in timed.items():
            line = (
                f"{shape[0]} x {shape[1]} {rule:11}{statistics.median(seconds):8.3f} s, "
                f"plan assumes {merge_s(rule, shape, args.islands, args.block):.3f} s"
            )
            if rule == "iso_c_fast" and "iso_c" in timed:
                ratios = [a / b for a, b in zip(seconds, timed["iso_c"], strict=True)]
                line += (
                    f"; {statistics.median(ratios):.3f} of the SVD's ({min(ratios):.3f} to {max(ratios):.3f})"
                )
            print(line, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
