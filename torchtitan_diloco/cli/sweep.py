"""`torchtitan-diloco sweep`: `run` for every point and seed of a grid, then `report`'s table with ranges."""

import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

from rich.console import Group
from rich.text import Text

from torchtitan_diloco.cli.arguments import Parser, RunFile, shown
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.errors import EXIT_DONE, UserError
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.observe.views.terminal import grids, warning_lines, wide_console
from torchtitan_diloco.workflows.run.display import say
from torchtitan_diloco.workflows.run.launch import Dependencies
from torchtitan_diloco.workflows.run.sweep.execution import execute
from torchtitan_diloco.workflows.run.sweep.grid import Arm, expand, parse_axes, read_arms
from torchtitan_diloco.workflows.run.sweep.planning import Grid, Sweep, plan_sweep
from torchtitan_diloco.workflows.run.sweep.results import Results


@dataclass(kw_only=True, slots=True)
class SweepOptions:
    """Train every point of a grid with several seeds on this machine, and compare the points by held-out loss.

    --section.key value overrides a setting of FILE for all points. Run the command again to resume or to extend the
    grid; finished runs are reused. The exit code is 75 if the sweep stopped early, and 1 if a run failed.
    """

    file: RunFile
    """The TOML file that all points start from."""
    grid: Annotated[tuple[str, ...], shown("KEY=A,B,C...", "none")] = ()
    """A setting and the values to try for it. With several settings, every combination is tried."""
    arms: Annotated[Path | None, shown("ARMS", "none")] = None
    """TOML file with one table per arm, which is a named group of settings. Every arm is combined with --grid."""
    seeds: Annotated[int, shown("N")] = 3
    """Number of seeds per point. A seed selects the initial weights and the sample order."""
    first_seed: Annotated[int, shown("N")] = 1
    """The first seed. The others count up from it."""
    ranks: Annotated[
        str | None, shown("N[,N...]", "nodes x ranks of the island's [[islands]] table, or 1")
    ] = None
    """Processes per island: one number for all islands, or one number for each, such as 2,1."""
    max_runs: Annotated[int, shown("N")] = 100
    """Refuse a sweep that has more runs than this."""
    keep_checkpoints: bool = False
    """Keep the checkpoints, milestones, hub state and trace files of runs that have ended."""
    dry_run: bool = False
    """Check every point and list its state, without training."""


PARSER = Parser[SweepOptions]("sweep", SweepOptions, with_settings=SweepOptions)


def main(argv: Sequence[str], edges: Dependencies | None = None) -> int:
    edges = edges or Dependencies()
    options, overrides = parse(argv)
    with edges.stop.interrupting():
        sweep = plan(options, overrides)
    states = Counter(trial.outcome().state for trial in sweep.trials)
    listed = ", ".join(f"{number} {state}" for state, number in states.items())
    say(edges.console, f"sweep folder {sweep.folder} | {len(sweep.trials)} runs: {listed}")
    if sweep.outdated:
        say(
            edges.console,
            f"not reusing {sweep.outdated} runs, since the code or the initial weights have changed",
        )
    if any(not trial.request.config.data.sources for trial in sweep.trials):
        say(edges.console, "warning: without [[data.sources]], the seeds do not change the sample order")
    if options.dry_run:
        show(Results(sweep.trials))
        return EXIT_DONE
    code = execute(sweep, edges, show, keep_checkpoints=options.keep_checkpoints)
    say(edges.console, f"loss curves: torchtitan-diloco report {shlex.quote(str(sweep.folder))}/runs/*")
    if code != EXIT_DONE:
        say(edges.console, "Run the same command to resume. It also repeats the runs that failed.")
    return code


def parse(argv: Sequence[str]) -> tuple[SweepOptions, list[str]]:
    """Return the options, and the overrides of all points. Raises UserError."""
    options, overrides = PARSER.parse(argv)
    if options.seeds < 1:
        raise UserError(f"--seeds {options.seeds}: give the number of seeds, 1 or more")
    if options.first_seed < 0:
        raise UserError(f"--first-seed {options.first_seed}: give 0 or more")
    return options, overrides


def plan(options: SweepOptions, overrides: Sequence[str]) -> Sweep:
    """Expand the arms and the grid, and check every point. Raises UserError with all problems."""
    arms = read_arms(options.arms) if options.arms else [Arm()]
    points = expand(arms, parse_axes(options.grid), overrides, options.seeds, options.max_runs)
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    # An island that restarts loses tokens, which would bias the comparison.
    request = partial(
        request_of, options.file, islands=None, ranks=options.ranks, max_restarts=0, fresh=False
    )
    return plan_sweep(Grid(options.file, overrides, points, seeds, request))


def show(results: Results) -> None:
    console, table = wide_console(), results.table()
    parts = grids(table.columns, table.rows, console.width)
    console.print(Group(*parts, Text(printable(table.caption)), *warning_lines(results.warnings())))
