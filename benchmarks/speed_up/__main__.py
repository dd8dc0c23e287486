"""Measure the speed-up: how much longer the fastest island needs alone for the final held-out loss of a fleet.

    python -m benchmarks.speed_up                          # print the published results
    python -m benchmarks.speed_up virtual --results FILE   # tune and measure the larger model on the virtual clock
    sudo .venv/bin/python -m benchmarks.speed_up real --results FILE    # compare with an idealized TorchFT

Run a command again to resume. Training needs a C++ compiler, and Debian's dict-gcide, dict-wn and dict-foldoc.
README.md beside this file has the method. `benchmarks.speed_up.campaign` adds queues and crashes.
"""

import argparse
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.speed_up import report
from benchmarks.speed_up.arms import LARGE, SMALL
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import PUBLISHED, REAL, VIRTUAL, Results
from benchmarks.speed_up.search import SEARCHES
from torchtitan_diloco.errors import UserError


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "train", nargs="?", choices=["virtual", "real"], help="train the runs that the results lack"
    )
    parser.add_argument("--results", type=Path, default=PUBLISHED, help="the file of finished runs")
    parser.add_argument(
        "--cases",
        type=int,
        nargs="+",
        choices=range(len(report.CASES)),
        help="only these rows of the first table, and no runs for the second: "
        + "; ".join(f"{row} = {case.name}" for row, case in enumerate(report.CASES)),
    )
    parser.add_argument(
        "--pace", type=float, default=0.25, help="seconds per step of the fastest real island"
    )
    options = parser.parse_args(argv)
    if not 0 < options.pace <= 60:
        parser.error("--pace: give more than 0 and at most 60 seconds")
    return options


def engines(options: argparse.Namespace) -> dict:
    """Return the functions that train a run, by engine. Imports TorchTitan, which takes seconds. Raises UserError."""
    if not options.train:
        return {}
    if options.train == "real" and os.geteuid():
        raise UserError("network namespaces need root; run this with sudo")
    import torch

    from benchmarks.speed_up import real, virtual, workloads

    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    workloads.prepare_corpus(LARGE if options.train == "virtual" else SMALL)
    if options.train == "virtual":
        return {VIRTUAL: virtual.train}
    return {VIRTUAL: virtual.train, REAL: lambda run: real.train(run, options.pace)}


def main(argv: Sequence[str]) -> int:
    options = parse(argv)
    cases = [report.CASES[row] for row in options.cases] if options.cases else report.CASES
    try:
        training = Comparison(Results(options.results, engines(options)))
        stored = Comparison(Results(options.results, {}))
        larger_model = training if options.train == "virtual" else stored
        speed_ups = report.table(larger_model, cases)
        optimizers = report.optimizer_table(stored if options.cases else larger_model)
        torchft = report.torchft_table(training if options.train == "real" else stored)
        print(report.printed(speed_ups, optimizers, torchft, report.settings_table(SEARCHES, stored.search)))
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
