"""`torchtitan-diloco chaos`: inject planned faults into a local run and report goodput."""

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from rich.console import Console
from rich.table import Table

from torchtitan_diloco.cli.arguments import Parser, RunFile, shown
from torchtitan_diloco.cli.run import request_of
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.goodput import Goodput, measure
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.tokens import accounts_of, token_fields
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run.chaos import proxy
from torchtitan_diloco.workflows.run.chaos.injector import FaultInjector
from torchtitan_diloco.workflows.run.chaos.plan import Plan, load_plan
from torchtitan_diloco.workflows.run.launch import Dependencies, launch
from torchtitan_diloco.workflows.run.signals import stop_requests

WITHOUT_END = 1_000_000
"""Effectively unlimited restarts, because islands are killed on purpose."""


@dataclass(kw_only=True, slots=True)
class ChaosOptions:
    """Train on this machine as `run` does, inject faults, and report their cost.

    An earlier run of the same name is moved aside. Any setting of FILE can be overridden with --section.key value. The
    exit code is 0 if the digests, the ledger and the losses pass their checks, and 1 if a check fails or an island
    cannot continue.
    """

    file: RunFile
    """The run's TOML file."""
    plan: Annotated[Path, shown("PLAN")]
    """TOML file with the fault schedule. It has duration_s, seed, and either [[faults]] tables (at_s, kind, island,
    lasts_s) or a [random] table (count, kinds, lasts_s).
    """
    islands: Annotated[int | None, shown("N", "the [[islands]] of FILE, or its semi_sync.num_islands")] = None
    """Number of islands."""
    ranks: Annotated[
        str | None, shown("N[,N...]", "nodes x ranks of the island's [[islands]] table, or 1")
    ] = None
    """Processes per island: one number for all islands, or one number for each, such as 2,1."""
    seed: Annotated[int | None, shown("N", "the seed in PLAN")] = None
    """Seed from which the random faults are drawn."""


PARSER = Parser[ChaosOptions]("chaos", ChaosOptions, with_settings=ChaosOptions)


def main(argv: Sequence[str]) -> int:
    if argv[:1] == ["wire"]:
        return proxy.main(argv[1:])
    options, overrides = PARSER.parse(argv)
    # Log every step so that steps can be counted.
    forced = [
        *("--metrics.log_freq", "1"),
        *("--debug.inject_faults", "true"),
        *("--lighthouse.address", ""),
        *("--transport.urls", "[]"),
    ]
    request = request_of(
        options.file,
        [*overrides, *forced],
        islands=options.islands,
        ranks=options.ranks,
        max_restarts=WITHOUT_END,
        fresh=True,
    )
    config = request.config
    if config.semi_sync.traits.standalone:
        raise UserError(
            'semi_sync.method = "none": chaos needs islands that synchronize; choose another method'
        )
    plan = load_plan(options.plan, request.ranks, seed=options.seed)
    if plan.needs_hub and not config.transport.traits.hub_http:
        raise UserError(
            f'--plan {options.plan}: cut and slow need transport.kind = "hub" (it is "{config.transport.kind}"): islands '
            "of this transport have no HTTP connection to a hub to disrupt"
        )
    folder = Path(os.path.abspath(run_folder(config)))
    chaos = FaultInjector(plan, folder, stop_requests())
    edges = Dependencies(companion=chaos)
    launch(request, edges)
    return _report(edges.console, config, plan, chaos, folder, list(request.ranks))


def _report(
    console: Console, config: RunConfig, plan: Plan, chaos: FaultInjector, folder: Path, islands: list[int]
) -> int:
    if chaos.began is None or chaos.ended is None:
        console.print("the run ended before every island had committed a slot: nothing was measured")
        return 1
    events = {i: list(EventTail(RunPaths(folder).island(i).events).read()) for i in islands}
    every = {i: for_island(config, i).island_sync_every for i in islands}
    semi_sync = config.semi_sync
    lost_steps = 0 if semi_sync.keeps_overlap else semi_sync.overlap
    found = measure(events, chaos.done, chaos.began, chaos.ended, semi_sync.fragments, every, lost_steps)
    found.problems += [f"ledger: {problem}" for problem in audit_run([folder]).problems]
    tokens = token_fields(*accounts_of(read_folders(folder)).values())
    RunPaths(folder).chaos_report.write_text(
        json.dumps(found.to_json() | tokens | {"seed": plan.seed}, indent=1) + "\n"
    )
    _print(console, found, chaos, plan)
    return 1 if found.problems or chaos.left_over else 0


def _print(console: Console, found: Goodput, chaos: FaultInjector, plan: Plan) -> None:
    table = Table("fault", "times", "island downtime", "longest pause of the others", box=None)
    for kind, times in sorted(found.faults.items()):
        down, gap = found.downtime_s.get(kind), found.gap_s.get(kind)
        table.add_row(
            kind, str(times), "" if down is None else f"{down:.1f} s", "" if gap is None else f"{gap:.2f} s"
        )
    console.print(table)
    console.print(
        f"seed {plan.seed} | {found.wall_s:.0f} s | goodput {found.goodput:.1%}: {found.committed:,} tokens in committed "
        f"slots of {found.possible:,} that could be trained; upper bound {found.expected:.1%} (inner "
        f"steps lost to faults: {found.undone_s:.1f} island-seconds) | waited for exchanges: {found.stall_s:.1f} s"
    )
    if found.wall_s < plan.duration_s:
        console.print(
            f"the run ended {plan.duration_s - found.wall_s:.0f} s before the end of the plan; raise training.steps, "
            "or training.tokens if it is set"
        )
    if chaos.left_over:
        console.print(f"{chaos.left_over} faults were not injected: their islands were still recovering")
    for problem in found.problems:
        console.print(f"PROBLEM: {problem}")
    if not found.problems:
        console.print(
            "all checks passed: the islands agree on every version of the parameters, the ledger has no gaps or "
            "repetitions, and all losses are finite"
        )
