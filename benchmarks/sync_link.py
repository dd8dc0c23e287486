"""Compare the duration of a blocking sync with stock TorchFT's, for islands of two ranks on a link of 1 Gbit/s.

    python -m benchmarks.sync_link    # as root, on an idle Linux machine

Each island is a network namespace, and the first has the Lighthouse. The model has one fragment and no overlap, so a
slot's duration is the whole sync, from the model's shards and back into them, on the slowest rank. Our islands have two
gateways each. TorchFT sends float32, because it quantizes only on a GPU. We send int4, the default, and in another arm
float32 too. The arms run one after another, several times. Figures are medians without each run's first two slots.
"""

import argparse
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence

import psutil

from benchmarks import sync_ranks
from benchmarks.paired import busy, machine, require_counts
from benchmarks.sync_ranks import STOCK, Arm
from benchmarks.sync_sides import ISLANDS
from harness.emulated_wan import Wan

WARM_UP_SLOTS = 2
RANKS = (2, 2)
ARMS = {"TorchFT": (STOCK, "fp32"), "int4": ("lighthouse", "int4"), "fp32": ("lighthouse", "fp32")}


def durations(name: str, arguments: argparse.Namespace) -> list[float]:
    """Run an arm, and return the seconds of its slots."""
    path, wire = ARMS[name]
    slots = WARM_UP_SLOTS + arguments.slots
    arm = Arm(
        path=path,
        millions=arguments.millions,
        ranks=RANKS,
        gateways=RANKS,
        fragments=1,
        slots=slots,
        wire=wire,
    )
    with Wan(ISLANDS, arguments.rate * 1e6, arguments.delay_ms / 1000) as wan:
        ranks = [rank for island in sync_ranks.run(arm, wan) for rank in island]
    return [max(rank.wall_s[slot] for rank in ranks) for slot in range(WARM_UP_SLOTS, slots)]


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--millions", type=int, default=50, help="size of the model")
    parser.add_argument("--rate", type=float, default=1000.0, help="link rate in Mbit/s")
    parser.add_argument("--delay-ms", type=float, default=1.0, help="one-way link delay")
    parser.add_argument("--slots", type=int, default=5, help="measured slots in each run")
    parser.add_argument("--runs", type=int, default=2, help="of each arm")
    arguments = parser.parse_args(argv)
    require_counts(parser, arguments, "millions", "slots", "runs")
    before = psutil.cpu_times()
    seconds = defaultdict(list)
    for _ in range(arguments.runs):
        for name in ARMS:
            seconds[name] += durations(name, arguments)
    print(f"machine: {machine()}, {busy(before, psutil.cpu_times()):.0%} busy\n")
    print("| Arm | Seconds | Range | Of TorchFT's |\n|---|---|---|---|")
    for name, slots in seconds.items():
        median = statistics.median(slots)
        ratio = median / statistics.median(seconds["TorchFT"])
        print(f"| {name} | {median:.2f} | {min(slots):.2f} to {max(slots):.2f} | {ratio:.2f} |")


if __name__ == "__main__":
    main(sys.argv[1:])
