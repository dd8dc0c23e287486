"""Compare what three queued sites get in a week: with a hub, a Lighthouse, TorchTitan's own TorchFT, or one site alone.

    python -m benchmarks.speed_up.campaign    # print the published results
    sudo TMPDIR=/dev/shm .venv/bin/python -m benchmarks.speed_up.campaign train --results FILE

Run the command again to resume. Each arm takes about an hour on half a core, and Debian's dict-gcide has the text.
benchmarks/speed_up/README.md has the method.
"""

import argparse
import importlib.util
import logging
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from benchmarks.speed_up.arms import SMALL
from benchmarks.speed_up.campaign import comparison, report
from benchmarks.speed_up.campaign.arms import ARMS
from benchmarks.speed_up.command import make_parser, run_command
from benchmarks.speed_up.report import printed, settings_table
from benchmarks.speed_up.results import REAL, NotRun, Results
from torchtitan_diloco.errors import UserError

BY_NAME = {arm.name: arm for arm in ARMS}


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = make_parser(__doc__, comparison.RESULTS)
    parser.add_argument(
        "--arms", nargs="+", choices=BY_NAME, help="train only these; processes can share one file"
    )
    parser.add_argument(
        "--keep", type=Path, help="an existing folder in which each run's logs and checkpoints stay"
    )
    parser.add_argument(
        "--plot", type=Path, help="write the figure to this file; needs the `benchmarks` extra"
    )
    options = parser.parse_args(argv)
    if (options.arms or options.keep) and not options.train:
        parser.error("--arms and --keep apply only to `train`")
    if options.keep and not options.keep.is_dir():
        parser.error(f"--keep: {options.keep} is not a folder; create it")
    if options.plot and not importlib.util.find_spec("matplotlib"):
        parser.error('--plot needs matplotlib; run `pip install ".[benchmarks]"`')
    return options


def train(options: argparse.Namespace) -> None:
    """Imports TorchTitan, which takes seconds. Raises UserError."""
    if os.geteuid():
        raise UserError("network namespaces need root; run this with sudo")
    os.environ["OMP_NUM_THREADS"] = "1"
    from benchmarks.speed_up import corpus
    from benchmarks.speed_up.campaign import scheduler

    logging.disable(logging.WARNING)
    results = Results(options.results, {REAL: partial(scheduler.train, keep=options.keep)})
    corpus.prepare_corpus(SMALL)
    for name in options.arms or BY_NAME:
        comparison.outcomes(results, BY_NAME[name])


def plot(results: Results, path: Path) -> None:
    """Raises UserError."""
    try:
        report.plot(results, path)
    except NotRun:
        raise UserError("--plot: the results lack an arm's first week; run `train` first") from None
    except (OSError, ValueError) as error:
        raise UserError(f"--plot: {error}; give another file") from None


def main(argv: Sequence[str]) -> None:
    options = parse(argv)
    if options.train:
        train(options)
    stored = Results(options.results, {})
    settings = settings_table(ARMS, partial(comparison.search, stored))
    print(printed(report.summary(stored), report.by_week(stored), settings))
    if options.plot:
        plot(stored, options.plot)


if __name__ == "__main__":
    run_command(main)
