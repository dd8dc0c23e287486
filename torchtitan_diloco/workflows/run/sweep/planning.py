"""Check every point of a sweep, and give each of its runs a folder."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import escape
from torchtitan_diloco.config.validation.errors import COMMAND_LINE
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.run.launch import Request
from torchtitan_diloco.workflows.run.sweep.grid import SEED_KEYS, Point
from torchtitan_diloco.workflows.run.sweep.inputs import Inputs
from torchtitan_diloco.workflows.run.sweep.names import RunNames, with_defaults_of_sweep
from torchtitan_diloco.workflows.run.sweep.trials import (
    Trial,
    shared_state,
)


@dataclass(frozen=True, slots=True)
class Grid:
    """What the user has asked for.

    Attributes:
        overrides: The settings of all points, as on a command line.
        request: Builds the launch of ``file`` with some overrides. Raises UserError.
    """

    file: Path
    overrides: Sequence[str]
    points: Sequence[Point]
    seeds: range
    request: Callable[[Sequence[str]], Request]


@dataclass(frozen=True, slots=True)
class Sweep:
    """A checked sweep. ``trials`` has all points of one seed before the next, so that early results cover the grid."""

    folder: Path
    trials: list[Trial]
    outdated: int
    """The number of stored runs with equal settings, but other code or initial weights."""


def plan_sweep(grid: Grid) -> Sweep:
    """Check every point as `validate` and `run` do, without writing anything. Raises UserError with all problems."""
    _require_valid(grid)
    base = run_folder(grid.request([*grid.overrides, *grid.points[0].overrides]).config)
    folder = base.with_name(f"{base.name}.sweep")
    names = RunNames(folder / "runs")
    overrides = [*grid.overrides, f"--job.dump_folder={escape(str(folder / 'runs'))}"]
    trials = with_defaults_of_sweep(
        _trials(grid, overrides), names, lambda: _trials(grid, [*overrides, "--job.edition=1"])
    )
    for trial in trials:
        trial.request.config.job.name = names.name(trial)
    return Sweep(folder, trials, len(names.outdated))


def _trials(grid: Grid, overrides: Sequence[str]) -> list[Trial]:
    trials = []
    inputs: dict[str, Inputs] = {}
    for seed in grid.seeds:
        for point in grid.points:
            seeds = (f"--{key}={seed}" for key in SEED_KEYS)
            request = grid.request([*overrides, *point.overrides, *seeds])
            if point.label not in inputs:
                inputs[point.label] = Inputs.of(request.config)
            trials.append(Trial(point, seed, request, inputs[point.label]))
    return trials


def _require_valid(grid: Grid) -> None:
    """Report each problem once, with the points that have it."""
    labels = defaultdict(list)
    for point in grid.points:
        for problem in _problems(grid, [*grid.overrides, *point.overrides]):
            labels[problem.removeprefix(f"{COMMAND_LINE}: ")].append(point.label)
    lines = []
    for problem, names in labels.items():
        lines.append(
            problem if len(names) == len(grid.points) else f"point {first_names(names, 1)}: {problem}"
        )
    if repeated := [label for label, n in Counter(point.label for point in grid.points).items() if n > 1]:
        lines.append(f"--arms: two points are called {repeated[0]}; rename an arm")
    if lines:
        raise UserError("\n".join(lines))


def _problems(grid: Grid, overrides: Sequence[str]) -> list[str]:
    seeded = [*overrides, *(f"--{key}={grid.seeds[0]}" for key in SEED_KEYS)]
    try:
        request = grid.request(seeded)
        errors = findings.errors_in(findings.check(load_config(grid.file, seeded), findings.SWEEP))
        found = [*errors, *shared_state(request.config, request.ranks)]
    except UserError as error:
        return str(error).splitlines()
    if not request.config.validation.enable:
        found.append(
            "validation.enable: a sweep compares held-out losses; add --validation.enable true, and set "
            "data.held_out or validation.dataset_path"
        )
    return list(dict.fromkeys(found))
