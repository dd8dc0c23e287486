"""Measure the speed-up: how much longer the fastest island needs alone for the final held-out loss of a fleet.

    python -m benchmarks.speed_up                          # print the published results
    python -m benchmarks.speed_up virtual --results FILE   # tune and measure on the virtual clock
    sudo .venv/bin/python -m benchmarks.speed_up real --results FILE    # confirm with real trainers, on an idle machine

Run a command again to resume. Training needs Debian's dict-gcide and a C++ compiler.
README.md beside this file has the method.
"""

import argparse
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.speed_up import report
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import PUBLISHED, REAL, VIRTUAL, NotRun, Results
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
        help="only these rows, counted from 0",
    )
    parser.add_argument(
        "--pace", type=float, default=0.25, help="seconds per step of the fastest real island"
    )
    parser.add_argument(
        "--plot", type=Path, help="write the figure to this file; needs the `benchmarks` extra"
    )
    return parser.parse_args(argv)


def engines(options: argparse.Namespace) -> dict:
    """Return the functions that train a run, by engine. Imports TorchTitan, which takes seconds. Raises UserError."""
    if not options.train:
        return {}
    if options.train == "real" and os.geteuid():
        raise UserError("network namespaces need root; run this with sudo")
    import torch

    from benchmarks.speed_up import learner, real, virtual

    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    learner.prepare_corpus()
    if options.train == "virtual":
        return {VIRTUAL: virtual.train}
    return {VIRTUAL: virtual.train, REAL: lambda run: real.train(run, options.pace)}


def main(argv: Sequence[str]) -> int:
    options = parse(argv)
    cases = [report.CASES[row] for row in options.cases] if options.cases else report.CASES
    try:
        if not (options.train or options.results.exists()):
            raise UserError(
                f"--results: {options.results} does not exist; add `virtual` or `real` to create it"
            )
        comparison = Comparison(Results(options.results, engines(options)))
        print("\n".join(report.table(comparison, cases)))
        stored = Comparison(Results(options.results, {}))
        print("", *report.settings_table(stored), sep="\n")
        if options.plot:
            report.plot(stored, options.plot)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except NotRun:
        print(
            f"error: --plot: {options.results} lacks the runs with real trainers; run `real` first",
            file=sys.stderr,
        )
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
