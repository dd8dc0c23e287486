"""Measure the share of data parallel's gain that added sites bring: (alone - ours) / (alone - data parallel).

    python -m benchmarks.added_sites [--only TEXT ...]    # about 45 minutes on one core. Run it again to resume.

The losses are held-out, after the same time. Data parallel has the compute of all islands and a free link. The islands and
the hub are the production code on a virtual clock. Every arm has the same seeds, and its large island the same batches.
Each run reports its best inner rate, and each baseline its best outer loop as well. Needs Debian's dict-gcide.
"""

import argparse
import json
import logging
import sys
from dataclasses import asdict
from pathlib import Path

import torch

from benchmarks.added_sites import report
from benchmarks.added_sites.cases import all_runs
from benchmarks.added_sites.learner import SEEDS, WORKLOAD, prepare_corpus
from benchmarks.added_sites.runs import train
from benchmarks.study.tuning import file_digest
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.events import write_json

RESULTS = Path(__file__).parents[1] / "results" / "added_sites.json"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", nargs="+", default=[""], help="train only the runs whose names contain one of these"
    )
    parser.add_argument(
        "--results", type=Path, default=RESULTS, help="its runs are reused; give a new file to repeat them"
    )
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    stored = json.loads(options.results.read_text()) if options.results.exists() else {}
    results = {}
    for name, run in all_runs().items():
        inputs = json.loads(json.dumps(asdict(run) | {"seeds": SEEDS, "base": file_digest(WORKLOAD.file)}))
        is_stored = inputs.items() <= stored.get(name, {}).items()
        if not is_stored and any(text in name for text in options.only):
            try:
                prepare_corpus()
            except UserError as error:
                print(f"error: {error}", file=sys.stderr)
                return 2
            stored[name], is_stored = inputs | {"losses": train(run, SEEDS)}, True
            write_json(options.results, stored)
            print(f"{name}: {stored[name]['losses']}", file=sys.stderr, flush=True)
        if is_stored:
            results[name] = stored[name]
    print("\n".join(report.table(results)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
