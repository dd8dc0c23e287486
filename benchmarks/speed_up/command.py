"""The command line that the benchmarks of model quality share."""

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from torchtitan_diloco.errors import UserError


def make_parser(description: str | None, results: Path) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("train", nargs="?", choices=["train"], help="train the runs that the results lack")
    parser.add_argument("--results", type=Path, default=results, help="the file of finished runs")
    return parser


def run_command(main: Callable[[Sequence[str]], None]) -> None:
    """Call ``main`` with the program's arguments. A UserError is printed, and gives exit code 2."""
    try:
        main(sys.argv[1:])
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
