"""``torchtitan-diloco report``: compare runs in one self-contained HTML file."""

import math
import os
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tyro
from rich.console import Group

from torchtitan_diloco.cli.arguments import Parser, shown, shown_as_output
from torchtitan_diloco.cli.sources import SourceOptions, run_folders
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import NotARun
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.page import render_page
from torchtitan_diloco.observe.views.sources import SHOWN_SOURCES
from torchtitan_diloco.observe.views.tables import Column, Table, printable
from torchtitan_diloco.observe.views.terminal import brief_grid, grids, warning_lines, wide_console
from torchtitan_diloco.store.folder import RunPaths

POINTS = 4096
HTML = (".html", ".htm")
BRIEF = (
    "run", "held_out_loss", "training_loss", "tokens", "wall_s", "time_to_loss_s", "bytes_sent", "faults", "stall_share",
    "method",
)  # fmt: skip
"""The columns for the terminal, the most important first. The files have all of them."""
PUBLIC = ("model.", "data.", "stages[", "training.", "optimizer.", "lr_scheduler.", "loss.", "semi_sync.")
"""The sections whose text a report shows. Reports are passed around, and other text may be an address or a command."""


@dataclass(kw_only=True, slots=True)
class Report(SourceOptions):
    """Compare runs by loss, time, traffic and fault recovery, in one HTML file that works offline."""

    runs: Annotated[list[str], tyro.conf.Positional, shown("RUN...")]
    """The runs' folders or TOML files, or their hubs' URLs."""
    output: Annotated[Path, shown_as_output("FILE")] = Path("report.html")
    """The HTML file to write."""
    csv: Annotated[Path | None, shown("NAME.csv", "no CSV files")] = None
    """Also write the summary to this file, with further tables such as NAME-curves.csv beside it."""
    target_loss: Annotated[float | None, shown("LOSS", "the lowest that all runs reach")] = None
    """The loss for which the report gives each run's "time to target"."""


PARSER = Parser[Report]("report", Report)


def main(argv: list[str]) -> int:
    options, _ = PARSER.parse(argv)
    if not options.runs:
        raise UserError("report: give at least one run folder, <job.dump_folder>/<job.name>")
    if options.target_loss is not None and not 0 < options.target_loss < math.inf:
        raise UserError(f"--target-loss: must be a positive number, not {options.target_loss:g}")
    if options.output.suffix.lower() not in ("", *HTML):
        raise UserError(
            f"--output {options.output}: the report is HTML; name it NAME.html, and use --csv for CSV"
        )
    if options.csv and (
        options.csv.is_dir()
        or options.csv.suffix.lower() in HTML
        or options.csv.resolve() == options.output.resolve()
    ):
        raise UserError(
            f"--csv {options.csv}: give a CSV file other than the HTML output, such as report.csv"
        )
    options.reject_unused(options.runs)
    runs = read_runs(options)
    skipped = [f"skipped {source}, which is not a run" for source in options.runs if source not in runs]
    names = Counter(run.name for run in runs.values())
    for source, run in runs.items():
        if names[run.name] > 1:
            run.name = printable(source)
    comparison = Comparison(list(runs.values()), options.target_loss)
    settings = differing_settings(runs)
    write("--output", options.output, render_page(comparison.page([settings])))
    if options.csv:
        for suffix, text in comparison.csv_files().items():
            write("--csv", options.csv.with_stem(options.csv.stem + suffix), text)
    console = wide_console()
    table = comparison.decision()
    scores = comparison.scores()
    sources = comparison.sources(SHOWN_SOURCES)
    console.print(
        Group(
            *brief_grid(table, console.width, BRIEF),
            table.caption,
            *brief_grid(sources, console.width),
            *filter(None, [sources.caption]),
            *(grids(scores.columns, scores.rows, console.width) if scores.rows else ()),
            *brief_grid(comparison.node_hours(), console.width),
            *warning_lines([*map(printable, skipped), *comparison.warnings()]),
        )
    )
    return 0


def differing_settings(runs: dict[str, Run]) -> Table:
    """Return the settings that differ between the runs whose folders have a config.toml, with a column for each run."""
    from torchtitan_diloco.config.load import load_config
    from torchtitan_diloco.config.schema.fields import items

    settings: dict[str, dict[str, Any]] = {}
    for source in runs:
        with suppress(UserError):
            config = load_config(RunPaths(run_folders(Path(source))[0]).config, needs_plugins=False).config
            settings[source] = {key: value for key, value in items(config) if key != "job.name"}
    rows = []
    for key in dict.fromkeys(key for each in settings.values() for key in each):
        values = [each.get(key) for each in settings.values()]
        if any(value != values[0] for value in values):
            rows.append({"": key} | dict(zip(settings, _cells(key, values), strict=True)))
    columns = [Column("", "setting"), *(Column(source, runs[source].name) for source in settings)]
    return Table("Settings that differ", columns, rows)


def _cells(key: str, values: list[Any]) -> list[str | None]:
    """Format a setting's values. Hidden ones get numbers, which tell the equal ones."""
    from torchtitan_diloco.config import resolved
    from torchtitan_diloco.config.schema.fields import keys

    name = re.sub(r"^islands\[\d+]\.", "", key)
    is_public = name.startswith(PUBLIC) or (name in keys() and keys()[name].base == "choice")
    hidden: list[Any] = []
    cells: list[str | None] = []
    for value in values:
        if value is None:
            cells.append(None)
        elif is_public or isinstance(value, int | float) or not value:
            cells.append(resolved.shown(value))
        else:
            hidden += [value] * (value not in hidden)
            cells.append(f"(hidden value {hidden.index(value) + 1})")
    return cells


def read_runs(options: Report) -> dict[str, Run]:
    """Skip existing paths that are not runs, as `outputs/*` matches. Raises UserError if no run is left."""
    runs, errors = {}, []
    for source in options.runs:
        try:
            runs[source] = options.open(source, POINTS)()
        except NotARun as error:
            if not os.path.exists(source):
                raise
            errors.append(error)
    if not runs:
        raise errors[0]
    return runs


def write(flag: str, path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
    except OSError as error:
        raise UserError(f"{flag}: {path} cannot be written ({error.strerror}); choose another file") from None
    print(f"wrote {path}")
