"""`torchtitan-diloco preflight`: check an island's environment before it allocates GPUs, or the hub's host."""

import math
import os
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import psutil
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, RunFile, shown
from torchtitan_diloco.cli.stdio import print_findings
from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, hub_paths, island_paths, require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.stamp import trusting_first_files
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.slurm.restarts import note_faulty_node
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.store.events import RESTARTED
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.preflight.hub_host import hub_host_rows
from torchtitan_diloco.workflows.check.preflight.node import await_released_gpus, defect, is_first_node
from torchtitan_diloco.workflows.check.preflight.rows import Row
from torchtitan_diloco.workflows.plan.links import Link
from torchtitan_diloco.workflows.plan.resources import has_hub
from torchtitan_diloco.workflows.plan.scenario import build_scenario

LIMIT_S, LEAST_S = 9.3, 5.0
"""Time limit from process start, which a slow file system delays, and minimum time for the checks."""
SETTINGS_S = 0.3
"""Time for checking the settings if the probes have used up the limit."""
ANY_MODEL = ("--model.name=llama3", "--model.flavor=debugmodel")
"""Stands in for the model when a hub's file has none. Only figures per parameter are then reported."""
WIDTH = 140
"""Columns of the table in a file, where rich would take 80 and cut addresses."""
STYLE = {"ok": "green", "warn": "yellow", "fail": "bold red"}
WAY = {"out": "out ->", "in": "<- in", "here": "here"}


@dataclass(kw_only=True, slots=True)
class PreflightOptions:
    """Check that an island can run, in at most ten seconds.

    On a login node, give --site to check settings, files, disk space and software. On a compute node, the command checks
    GPUs, memory, files, and outbound and inbound connections. On the hub's host, give --hub to measure for up to a
    minute whether the host keeps up with the run.

    If a check fails, the exit code is 2 and the table shows the remedy. Any setting of FILE can be overridden with
    --section.key value.
    """

    file: RunFile
    """The run's TOML file."""
    site: Annotated[str | None, shown("SITE", "check a compute node")] = None
    """Check a login node of the cluster that has this site profile."""
    island: Annotated[int | None, shown("N", "the island at the site, or island.id of FILE"), ISLAND_ID] = (
        None
    )
    """The island to check."""
    leave_out: Annotated[Path | None, shown("FOLDER", "record nothing")] = None
    """Inside a job, record this node in FOLDER if it is faulty, so that later jobs exclude it. The exit code is then 75
    for a faulty node, and otherwise 0.
    """
    wait: Annotated[float, shown("SECONDS")] = 0.0
    """Additional time to wait for the preflights of other islands."""
    hub: bool = False
    """Measure this host as the run's hub. A hub.toml from `hub init` implies this flag."""
    run: Annotated[Path | None, shown("ISLANDS_FILE", "FILE")] = None
    """With --hub, the islands' TOML file, if FILE has only the hub's settings."""
    step_s: Annotated[float | None, shown("SECONDS", "estimated as by `plan`")] = None
    """With --hub, the time of one inner step."""


PARSER = Parser[PreflightOptions]("preflight", PreflightOptions, with_settings=PreflightOptions)


def main(argv: Sequence[str]) -> int:
    options, overrides = PARSER.parse(argv)
    if not 0 <= options.wait < 86400:
        raise UserError(f"--wait {options.wait:g}: give a number of seconds, at least 0 and less than a day")
    loaded = load_config(options.file, overrides)
    if options.hub or (has_only_hub(loaded.config) and options.site is None and options.island is None):
        return check_hub_host(loaded.config, options, overrides)
    if options.run or options.step_s is not None:
        raise UserError("--run and --step-s describe the load of a hub; add --hub, or leave them out")
    run = loaded.with_model().config
    profile = load_site(options.site, options.file) if options.site else None
    config = island_of(run, options.island, options.site)
    # On a login node (--site), the job's own variables are not set yet; only folders that are probed must be known.
    probed = [
        key for key in island_paths(config) if key in (DUMP_FOLDER, "checkpoint.folder", "transport.dir")
    ]
    require_expanded(config, probed if profile else None)
    console = _console()
    if os.environ.get(RESTARTED):  # the island's own exiting ranks must not get a healthy node excluded
        await_released_gpus()
    until = time.monotonic() + max(LEAST_S, LIMIT_S - (time.time() - psutil.Process().create_time()))
    purpose = findings.LOGIN_NODE if profile else findings.COMPUTE_NODE
    wait_s = 0.0 if profile else options.wait
    # In a job, each node would otherwise look at every file of the corpora.
    with nullcontext() if options.leave_out is None else trusting_first_files():
        rows = findings.probe(loaded, purpose, island=config.island.id, site=profile, until=until + wait_s)
    if is_first_node():
        if options.leave_out is None:  # in a job, the trainer prints the findings
            # This follows the probes, which would fail if it delayed them.
            limit_s = max(SETTINGS_S, until - time.monotonic())
            found = findings.check(loaded, purpose, island=config.island.id, site=profile, limit_s=limit_s)
            rows += _settings_rows(found, rows, options.file)
        show(rows, console)
    else:  # other nodes print only their problems
        tell(rows, console, f"{os.uname().nodename}: ")
    if options.leave_out is not None:
        return leave_out(options.leave_out, defect(rows), console)
    return _exit_code(rows)


def _settings_rows(found: Sequence[Finding], probed: Sequence[Row], file: Path) -> list[Row]:
    """Print the warnings that the probes have not shown, and return a row for each such error."""
    seen = {row.seen for row in probed}
    new = [each for each in found if each.message not in seen]
    print_findings([each for each in new if each.severity != "error"])
    return [
        Row("settings", "here", str(file), "fail", each.message, each.remedy)
        for each in findings.errors_in(new)
    ]


def _console() -> Console:
    return Console(file=sys.stdout, highlight=False, width=None if sys.stdout.isatty() else WIDTH)


def _exit_code(rows: Sequence[Row]) -> int:
    return 2 if any(row.outcome == "fail" for row in rows) else 0


def has_only_hub(config: RunConfig) -> bool:
    """Return whether the file is like one from `hub init`. The islands' file names the hub as their transport."""
    return bool(config.hub.tokens) and not config.transport.traits.uses_hub


def check_hub_host(config: RunConfig, options: PreflightOptions, overrides: Sequence[str]) -> int:
    """Measure this host as the hub of ``config``, and return the exit code. Raises UserError."""
    if options.site or options.island is not None or options.leave_out or options.wait:
        raise UserError(
            "--site, --island, --leave-out and --wait check an island; leave them out on the hub's host"
        )
    if options.step_s is not None and not 1e-6 <= options.step_s <= 1e6:
        raise UserError("--step-s: give a value from 1e-06 to 1e+06")
    require_expanded(config, hub_paths(config))
    is_run_known = options.run is not None or not has_only_hub(config)
    file = options.run or options.file
    run = load_config(file, [*overrides, *(() if is_run_known else ANY_MODEL)])
    own = replace(config.hub, dir=str(hub_folder(config)))
    config = replace(run.with_model().config, hub=own, milestones=config.milestones)
    if is_run_known and (config.semi_sync.traits.gossip or not has_hub(config)):
        raise UserError(
            f'no hub merges the run of {file}; give a file with transport.kind = "hub" or '
            '"spool", and a method other than "gossip"'
        )
    scenario = build_scenario(
        config,
        [Link(math.inf, 0.0)],
        near=file,
        step_s=[options.step_s] if options.step_s else (),
        merge_threads=len(os.sched_getaffinity(0)),
    )
    if is_run_known:
        print_findings(findings.check(run, findings.HUB_HOST))
    rows = hub_host_rows(scenario, is_run_known)
    show(rows, _console())
    return _exit_code(rows)


def leave_out(folder: Path, why: str, console: Console) -> int:
    """Record this node as faulty unless ``why`` is empty, and return the exit code."""
    if not why:
        return 0
    node = os.environ.get("SLURMD_NODENAME") or os.uname().nodename
    console.print(Text(f"{node} is left out of later jobs ({folder / node}): {why}"), soft_wrap=True)
    note_faulty_node(folder, node, why)
    return 75


def island_of(run: RunConfig, number: int | None, site: str | None = None) -> RunConfig:
    """Return the configuration of the requested island, or of the only island at ``site``.

    Raises:
        UserError: The island is ambiguous, unknown or configured for another site.
    """
    ids = sorted(run.table_ids)
    here = [table.id for table in run.islands if table.site == site]
    if number is None and site and len(here) == 1:
        number = here[0]
    if number is None:
        if ids:
            raise UserError(
                f"--island: specify which of the [[islands]] this is ({', '.join(map(str, ids))}), or give --hub"
            )
        number = run.island.id
    is_added = run.data.assignment == "elastic" and number >= 0
    if not ids and number not in range(run.semi_sync.num_islands) and not is_added:
        last = run.semi_sync.num_islands - 1
        raise UserError(f"--island {number}: semi_sync.num_islands has islands 0 to {last}")
    if ids and number not in ids:
        there = f"; there are {', '.join(map(str, ids))}"
        raise UserError(f"--island {number}: there is no such island{there}")
    said = run.site_of(number)
    if site and said and said != site:
        there = f"take --island {here[0]}, which is at {site}," if here else "take another island"
        raise UserError(
            f"--site {site}: island {number} is at {said}, as its [[islands]] table says; {there} or change site there"
        )
    return for_island(run, number)


def show(rows: Sequence[Row], console: Console) -> None:
    """Print the results table, then the remedies without wrapping."""
    table = Table(box=box.SIMPLE, pad_edge=False)
    for heading in ("", "what", "way", "where", "seen"):
        table.add_column(heading, overflow="fold")
    for row in rows:
        mark = Text(row.outcome, style=STYLE[row.outcome])
        table.add_row(mark, Text(row.name), WAY[row.way], Text(row.place), Text(row.seen))
    console.print(table)
    tell([row for row in rows if row.remedy], console)
    failed = sum(row.outcome == "fail" for row in rows)
    console.print(f"{failed} of {len(rows)} failed" if failed else "nothing failed")


def tell(rows: Sequence[Row], console: Console, before: str = "") -> None:
    """Print one line per warning or failure."""
    for row in rows:
        if row.outcome != "ok":
            line = f"{before}{row.outcome}: {row.name} ({WAY[row.way]} {row.place}): {row.seen}"
            line += f"; {row.remedy}" if row.remedy else ""
            console.print(Text(line, style=STYLE[row.outcome]), soft_wrap=True)
