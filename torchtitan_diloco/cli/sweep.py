"""`torchtitan-diloco sweep`: `run` for every point and seed of a grid, then `report`'s table with ranges."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from rich.console import Group
from rich.text import Text

from torchtitan_diloco.cli.arguments import Parser, RunFile, shown
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import escape
from torchtitan_diloco.config.validation.errors import COMMAND_LINE
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_RESUMABLE, UserError, writing_to
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.observe.views.terminal import grids, warning_lines, wide_console
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.run.display import say
from torchtitan_diloco.workflows.run.folder import DataIdentity, RunFolder
from torchtitan_diloco.workflows.run.launch import Dependencies, Request
from torchtitan_diloco.workflows.run.sweep.grid import SEED_KEYS, Arm, Point, expand, parse_axes, read_arms
from torchtitan_diloco.workflows.run.sweep.inputs import Inputs
from torchtitan_diloco.workflows.run.sweep.results import Results
from torchtitan_diloco.workflows.run.sweep.trials import (
    FINAL,
    RunNames,
    Trial,
    as_edition_2,
    require_same_data,
    require_same_inputs,
    shared_state,
    train,
)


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


@dataclass(frozen=True, slots=True)
class Sweep:
    """A checked sweep. ``trials`` has all points of one seed before the next, so that early results cover the grid."""

    folder: Path
    trials: list[Trial]
    keep_checkpoints: bool
    outdated: int
    """The number of stored runs with equal settings, but other code or initial weights."""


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
    code = execute(sweep, edges)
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
    """Check every point as `validate` and `run` do, without writing anything. Raises UserError with all problems."""
    arms = read_arms(options.arms) if options.arms else [Arm()]
    points = expand(arms, parse_axes(options.grid), overrides, options.seeds, options.max_runs)
    _require_valid(options, overrides, points)
    base = run_folder(_request(options, [*overrides, *points[0].overrides]).config)
    folder = base.with_name(f"{base.name}.sweep")
    names = RunNames(folder / "runs")
    overrides = [*overrides, f"--job.dump_folder={escape(str(folder / 'runs'))}"]
    trials = _trials(options, overrides, points)
    if names.has_runs and all("job.edition" in trial.request.defaulted for trial in trials):
        # Like a run, a sweep keeps the defaults that it began with. Its points could not be compared otherwise.
        with suppress(UserError):
            begun = _trials(options, [*overrides, "--job.edition=1"], points)
            if any(names.began_before_1_0(trial.request) for trial in begun):
                trials = begun
    elif names.has_runs:
        begun = list(map(as_edition_2, trials))
        if any(
            trial.request.config.job.edition == 2 and names.began_before_1_0(trial.request) for trial in begun
        ):
            trials = begun
    for trial in trials:
        trial.request.config.job.name = names.name(trial)
    return Sweep(folder, trials, options.keep_checkpoints, len(names.outdated))


def _trials(options: SweepOptions, overrides: Sequence[str], points: Sequence[Point]) -> list[Trial]:
    trials = []
    inputs: dict[str, Inputs] = {}
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        for point in points:
            seeds = (f"--{key}={seed}" for key in SEED_KEYS)
            request = _request(options, [*overrides, *point.overrides, *seeds])
            if point.label not in inputs:
                inputs[point.label] = Inputs.of(request.config)
            trials.append(Trial(point, seed, request, inputs[point.label]))
    return trials


def execute(sweep: Sweep, edges: Dependencies) -> int:
    """Train the runs that have no result, print the table, write its CSV files and return the exit code."""
    data = _prepare_data(sweep.trials, edges)
    with closing(RunFolder(sweep.folder)):  # its lock keeps a second sweep from deleting a live run
        require_same_data(sweep.trials, data)
        with suppress(KeyboardInterrupt):
            for number, trial in enumerate(sweep.trials, 1):
                edges.stop.check()
                if trial.outcome().state not in FINAL:
                    require_same_inputs(trial)
                    title = f"[{number}/{len(sweep.trials)}] {trial.label}"
                    say(edges.console, title, style="bold")
                    outcome = train(
                        trial, data[trial.point.label], edges, keep_checkpoints=sweep.keep_checkpoints
                    )
                    say(edges.console, ": ".join(filter(None, (title, outcome.state, outcome.reason))))
        results = Results(sweep.trials)
        show(results)
        for name, text in results.csv_files().items():
            with writing_to(sweep.folder / name):
                write_whole(sweep.folder / name, [text.encode()])
            say(edges.console, f"wrote {sweep.folder / name}")
    left = {run["state"] for run in results.runs}.difference(FINAL)
    return EXIT_DONE if not left else EXIT_FAILED if left == {"failed"} else EXIT_RESUMABLE


def show(results: Results) -> None:
    console, table = wide_console(), results.table()
    parts = grids(table.columns, table.rows, console.width)
    console.print(Group(*parts, Text(printable(table.caption)), *warning_lines(results.warnings())))


def _request(options: SweepOptions, overrides: Sequence[str]) -> Request:
    # An island that restarts loses tokens, which would bias the comparison.
    return request_of(options.file, overrides, islands=None, ranks=options.ranks, max_restarts=0, fresh=False)


def _require_valid(options: SweepOptions, overrides: Sequence[str], points: Sequence[Point]) -> None:
    """Report each problem once, with the points that have it."""
    labels = defaultdict(list)
    for point in points:
        for problem in _problems(options, [*overrides, *point.overrides]):
            labels[problem.removeprefix(f"{COMMAND_LINE}: ")].append(point.label)
    lines = []
    for problem, names in labels.items():
        lines.append(problem if len(names) == len(points) else f"point {first_names(names, 1)}: {problem}")
    if repeated := [label for label, n in Counter(point.label for point in points).items() if n > 1]:
        lines.append(f"--arms: two points are called {repeated[0]}; rename an arm")
    if lines:
        raise UserError("\n".join(lines))


def _problems(options: SweepOptions, overrides: Sequence[str]) -> list[str]:
    seeded = [*overrides, *(f"--{key}={options.first_seed}" for key in SEED_KEYS)]
    try:
        request = _request(options, seeded)
        errors = findings.errors_in(findings.check(load_config(options.file, seeded), findings.SWEEP))
        found = [*errors, *shared_state(request.config, request.ranks)]
    except UserError as error:
        return str(error).splitlines()
    if not request.config.validation.enable:
        found.append(
            "validation.enable: a sweep compares held-out losses; add --validation.enable true, and set "
            "data.held_out or validation.dataset_path"
        )
    return list(dict.fromkeys(found))


def _prepare_data(trials: Sequence[Trial], edges: Dependencies) -> dict[str, DataIdentity]:
    """Prepare and check the corpora of every point before the first one trains."""
    data = {}
    for label, request in {trial.point.label: trial.request for trial in trials}.items():
        try:
            with edges.stop.interrupting():
                data[label] = edges.prepare(request.config, request.ranks)
        except UserError as error:
            raise UserError(f"point {label}: {error}") from None
    return data
