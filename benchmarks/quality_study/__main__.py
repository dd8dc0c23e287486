"""Measure the held-out loss of merge rules and outer settings. Arms already in the results file are skipped.

python -m benchmarks.quality_study --results outputs/study.json
python -m benchmarks.quality_study --results outputs/wide.json --dim 128 --layers 4 --arms 'same/[18]/*'
"""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import torch

from benchmarks.paired import machine, require_counts
from benchmarks.quality_study.arms import ARMS, Arm
from benchmarks.quality_study.model import HEAD_DIM
from benchmarks.quality_study.search import Point, best, search
from benchmarks.quality_study.text import GCIDE, KJV, Domain, read_domain
from benchmarks.quality_study.training import Size, train
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import write_json

TUNING_SEED = 0  # never reported, so that the search does not select for luck


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--results", type=Path, required=True, help="JSON file to create or extend")
    parser.add_argument("--arms", nargs="+", default=["*"], help="shell patterns of arm names, in order")
    parser.add_argument("--text", type=Path, default=GCIDE, help="gzipped text (default: %(default)s)")
    counts = asdict(Size()) | {"trials": 8, "seeds": 3}
    for name, default in counts.items():
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=int, default=default, help=f"default: {default}"
        )
    args = parser.parse_args(argv)
    require_counts(parser, args, *counts)
    for pattern in args.arms:
        if not any(fnmatch(arm.name, pattern) for arm in ARMS):
            parser.error(f"--arms {pattern} matches none of {', '.join(arm.name for arm in ARMS)}")
    args.arms = [arm for pattern in args.arms for arm in ARMS if fnmatch(arm.name, pattern)]
    islands = max(2, *(arm.settings["num_islands"] for arm in args.arms))
    if args.dim % HEAD_DIM or args.batch % islands:
        parser.error(f"--dim must be a multiple of {HEAD_DIM}, and --batch a multiple of {islands}")
    if not args.text.is_file():
        parser.error(f"--text {args.text} does not exist; install dict-gcide or name a gzipped text file")
    return args


def measure(arm: Arm, size: Size, domains: Sequence[Domain], trials: int, seeds: int) -> dict[str, Any]:
    """Tune an arm on one seed, then train its best settings on fresh seeds."""

    def loss(point: Point, seed: int = TUNING_SEED) -> float:
        return round(train(size, domains if arm.mixed else domains[:1], arm.settings | point, seed), 4)

    began = time.process_time()
    tried = search(loss, arm.start, trials) if arm.start else []
    point = best(tried) if tried else {}
    return {
        "settings": arm.settings | point,
        "losses": [loss(point, TUNING_SEED + 1 + i) for i in range(seeds)],
        "trials": [point | {"loss": value} for point, value in tried],
        "cpu_s": round(time.process_time() - began),
    }


def run(args: argparse.Namespace) -> None:
    size = Size(**{name: getattr(args, name) for name in asdict(Size())})
    design = asdict(size) | {"trials": args.trials, "seeds": args.seeds, "text": args.text.name}
    results: dict[str, Any] = {"design": design, "machine": machine(), "torch": torch.__version__, "arms": {}}
    if args.results.exists():
        results = json.loads(args.results.read_text())
    if results["design"] != design:
        raise UserError(f"--results {args.results} was measured with {results['design']}; name another file")
    args.results.parent.mkdir(parents=True, exist_ok=True)
    domains = [read_domain(path, size.seq_len) for path in (args.text, KJV)]
    for arm in args.arms:
        if arm.name not in results["arms"]:
            row = results["arms"][arm.name] = measure(arm, size, domains, args.trials, args.seeds)
            write_json(args.results, results)
            print(f"{arm.name}: {row['losses']} with {row['settings']} in {row['cpu_s']} s", flush=True)


if __name__ == "__main__":
    torch.set_num_threads(1)
    try:
        run(parse(sys.argv[1:]))
    except UserError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
