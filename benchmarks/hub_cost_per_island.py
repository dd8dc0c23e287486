"""Measure the hub's CPU time and control bytes per slot for 6 to 64 islands.

    python -m benchmarks.hub_cost_per_island [--islands 6 16 64] [--results benchmarks/results/hub_control.json]

``harness.control_traffic`` has the method.
"""

import argparse
import json
from itertools import product
from pathlib import Path

from harness.control_traffic import measure
from torchtitan_diloco.outer.samples.leases import ELASTIC


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--islands", type=int, nargs="+", default=[6, 16, 64])
    parser.add_argument("--slots", type=int, default=8, help="slots to measure")
    parser.add_argument("--results", type=Path, help="JSON file to write")
    arguments, rows = parser.parse_args(), []
    for method, assignment, count in product(("diloco", "decoupled"), ("shards", ELASTIC), arguments.islands):
        rows.append(row := measure(method, count, arguments.slots, assignment))
        print(row, f"per island: {row['cpu_ms'] / count:.1f} ms, {row['kb'] / count:.1f} kB", flush=True)
    if arguments.results:
        arguments.results.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
