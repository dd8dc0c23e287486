"""Measure the CPU time and memory that the hub of the 14B recipe needs per parameter, beside `plan`'s prediction.

    python -m benchmarks.hub_cost_per_parameter                 # 12 GB of memory and 20 GB of disk
    python -m benchmarks.hub_cost_per_parameter --sizes 1.3B    # twice the space

``harness.recipe_hub`` has the method. The default of eight measured rounds includes one save of the outer state, which the
result log asks for every 7.5 rounds.
"""

import argparse
import json
import math
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.paired import machine, require_counts
from harness.recipe_hub import SIZES, measure_hub, scaled_recipe
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.workflows.plan.links import Link
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.scenario import build_scenario
from torchtitan_diloco.workflows.plan.timing import predict


def planned_ns(config: RunConfig) -> float:
    """Return the CPU time that `plan` predicts for the hub."""
    scenario = build_scenario(config, [Link(math.inf, 0.0)], step_s=[0.01])
    return predict(scenario).hub_core_s * 1e9 / scenario.parameters


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--sizes", nargs="+", default=["140M", "580M"], choices=SIZES)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--out", type=Path, help="write the figures to this JSON file")
    args = parser.parse_args(argv)
    require_counts(parser, args, "rounds")
    torch.set_num_threads(1)
    results: dict[str, Any] = {
        "command": shlex.join(["python", "-m", "benchmarks.hub_cost_per_parameter", *argv]),
        "machine": machine(),
        "sizes": {},
    }
    for size in args.sizes:
        config = scaled_recipe(size)
        planned = {"parameters": parameter_count(config), "planned_ns": planned_ns(config)}
        results["sizes"][size] = planned | measure_hub(config, args.rounds)
    text = json.dumps(json.loads(json.dumps(results), parse_float=lambda x: round(float(x), 3)), indent=1)
    print(text)
    if args.out:
        args.out.write_text(text + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
