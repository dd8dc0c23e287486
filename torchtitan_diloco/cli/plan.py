"""`torchtitan-diloco plan`: predict a run's time and resources, or simulate goodput under chip failures."""

import json
import math
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console

from torchtitan_diloco.cli.arguments import Parser, RunFile, shown
from torchtitan_diloco.cli.stdio import print_findings
from torchtitan_diloco.config.branches import with_known_cooldown
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.validation.methods import broken_gateways
from torchtitan_diloco.config.validation.rules import broken_relations
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.lifecycle.walltime import SAVE_BYTES_PER_S
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.advice import Validator
from torchtitan_diloco.workflows.plan import failures
from torchtitan_diloco.workflows.plan.branches import as_branch
from torchtitan_diloco.workflows.plan.calibration import (
    check_calibration,
    measure_islands,
    with_measured_syncs,
)
from torchtitan_diloco.workflows.plan.display import show_goodput, show_plan
from torchtitan_diloco.workflows.plan.estimate import estimate
from torchtitan_diloco.workflows.plan.links import parse_link, parse_rate
from torchtitan_diloco.workflows.plan.mixture_warnings import mixture_warnings
from torchtitan_diloco.workflows.plan.recommend import recommend
from torchtitan_diloco.workflows.plan.resources import has_hub
from torchtitan_diloco.workflows.plan.scenario import (
    DEFAULT_MFU,
    DEFAULT_SITE,
    Scenario,
    build_scenario,
    has_stated_size,
)
from torchtitan_diloco.workflows.plan.shares import epoch_warnings, planned_mixtures, source_uses
from torchtitan_diloco.workflows.plan.storage import (
    propose_shares,
    quota_warnings,
    share_lines,
    storage,
    storage_lines,
)

MAX_FAILURES = 5e7
"""Larger simulations would take many minutes."""


@dataclass(kw_only=True, slots=True)
class PlanOptions:
    """Predict utilization, traffic, memory, rejoin time and node-hours, and recommend settings.

    Any setting of FILE can be overridden with --section.key value. See also `torchtitan-diloco plan goodput --help`.
    """

    file: RunFile
    """The run's TOML file."""
    wan: Annotated[list[str], tyro.conf.UseAppendAction, shown("RATE,DELAY", "none")] = field(
        default_factory=list
    )
    """Rate and one-way delay of the islands' links, such as 2Gbit,25ms. You must give it, either once or once per
    island.
    """
    hub_wan: Annotated[str | None, shown("RATE", "no limit")] = None
    """Rate of the hub's link, which the islands share."""
    save_rate: Annotated[str, shown("RATE")] = f"{SAVE_BYTES_PER_S / 1e6:g}MB/s"
    """Rate at which an island saves and loads a checkpoint."""
    merge_threads: Annotated[int, shown("N")] = 1
    """Threads that merge the updates: the hub's cores or, with a Lighthouse, those of each island's rank 0."""
    calibrate: Annotated[list[Path], tyro.conf.UseAppendAction, shown("FOLDER", "none")] = field(
        default_factory=list
    )
    """Take the times of the steps and of the syncs' phases from this folder of a run with the same model, batch and
    hardware. Repeat the flag for several sites.
    """
    step_s: Annotated[list[float], tyro.conf.UseAppendAction, shown("SECONDS", "estimated from --mfu")] = (
        field(default_factory=list)
    )
    """Time of one inner step. Give it once, or once per island."""
    queued: Annotated[list[float], tyro.conf.UseAppendAction, shown("FRACTION", "0")] = field(
        default_factory=list
    )
    """Part of the time that a site is expected to wait in its queue, such as 0.3. Give it once, or once per island. It
    affects only the proposed shares of the corpora.
    """
    mfu: Annotated[float, shown("FRACTION")] = DEFAULT_MFU
    """Model FLOPs utilization from which unknown step times are estimated."""
    site: Annotated[str, shown("SITE")] = DEFAULT_SITE
    """Site profile of the islands that do not name one."""
    json: bool = False
    """Print the result as JSON."""


PARSER = Parser[PlanOptions]("plan", PlanOptions, with_settings=PlanOptions)


@dataclass(kw_only=True, slots=True)
class GoodputOptions:
    """Simulate chip failures, and compare data parallelism with islands that fail independently.

    The simulation models the system of the Decoupled DiLoCo paper, not a run of this package.
    """

    chips: Annotated[tuple[int, ...], shown("N...")] = failures.CHIPS
    """Total numbers of chips to simulate. Each is a column of the table."""
    islands: Annotated[tuple[int, ...], shown("N...")] = failures.ISLANDS
    """Numbers of islands to simulate. Each is a row of the table."""
    days: Annotated[float, shown("DAYS")] = 7.0
    """Length of the simulated training."""
    seed: Annotated[int, shown("N")] = 0
    """Seed from which the failures are drawn."""
    model: tyro.conf.OmitArgPrefixes[failures.FailureModel] = field(default_factory=failures.FailureModel)
    json: bool = False
    """Print the result as JSON."""


GOODPUT_PARSER = Parser[GoodputOptions]("plan goodput", GoodputOptions)


def main(argv: Sequence[str]) -> int:
    """Run the command and return the exit code. Raises UserError for wrong usage or configuration."""
    console = Console(highlight=False, markup=False, emoji=False, width=None if sys.stdout.isatty() else 120)
    if argv and argv[0] == "goodput":
        _goodput(GOODPUT_PARSER.parse(argv[1:])[0], console)
    else:
        _plan(*PARSER.parse(argv), console)
    return 0


def _plan(options: PlanOptions, overrides: list[str], console: Console) -> None:
    _check(options, overrides)
    resolved = load_config(options.file, overrides).with_model()
    config = as_branch(with_known_cooldown(resolved.config))
    if options.hub_wan is not None and not has_hub(config):
        raise UserError('--hub-wan: this run has no hub; leave it out, or set transport.kind = "hub"')
    runs = {run: measure_islands(run) for run in options.calibrate}
    measured = {island: each for islands in runs.values() for island, each in islands.items()}
    scenario = build_scenario(
        config,
        [parse_link(text) for text in options.wan],
        near=options.file,
        site=options.site,
        step_s=options.step_s,
        measured={island: each.pace for island, each in measured.items()},
        mfu=options.mfu,
        hub_rate=math.inf if options.hub_wan is None else parse_rate(options.hub_wan, "--hub-wan"),
        merge_threads=options.merge_threads,
        save_rate=parse_rate(options.save_rate, "--save-rate"),
    )
    _check_sizes(scenario)
    warnings = [text for run, islands in runs.items() for text in check_calibration(run, islands, scenario)]
    scenario = with_measured_syncs(scenario, measured)
    warnings += [
        f"--wan {text} gives no delay, so 0 ms is assumed; add the one-way delay, as in {text},25ms"
        for text in dict.fromkeys(options.wan)
        if "," not in text
    ]
    plan = estimate(scenario)
    validator = Validator(options.file, overrides, config)
    advice = recommend(replace(scenario, implied=validator.implied), validator.accepts)
    plan.stages.extend(planned_mixtures(scenario.islands[0].config) if config.stages else ())
    plan.sources.extend(source_uses(config, {island.id: island.tokens for island in plan.islands}))
    stored = storage(scenario, plan)
    plan.warnings.extend(quota_warnings(scenario, plan, stored, resolved.written_paths))
    plan.warnings.extend(
        [*warnings, *epoch_warnings(plan.sources), *mixture_warnings(resolved.config, config)]
    )
    proposals = propose_shares(scenario, plan, options.queued)
    if options.queued and not proposals:
        raise UserError(
            "--queued: only affects the shares of corpora, which need several islands with the same [[data.sources]] "
            "and a global model; leave it out, or set data.shared = true"
        )
    found = findings.check(resolved, findings.PLAN)
    if options.json:
        more = {
            "recommendation": asdict(advice),
            "storage": list(map(asdict, stored)),
            "corpus_shares": list(map(asdict, proposals)),
            "findings": list(map(vars, found)),
        }
        print(json.dumps(asdict(plan) | more, indent=1))
    else:
        show_plan(
            plan,
            advice,
            console,
            [*storage_lines(stored), *share_lines(proposals, always=bool(options.queued))],
        )
        print_findings(found)


def _check(options: PlanOptions, overrides: list[str]) -> None:
    if not options.wan:
        raise UserError("--wan is missing; give the link's rate and one-way delay, such as --wan 2Gbit,25ms")
    if options.step_s and options.calibrate:
        raise UserError("--step-s and --calibrate both set the step time; keep one of them")
    if any(word.partition("=")[0] == "--island.id" for word in overrides):
        raise UserError("island.id: `plan` covers all islands; leave it out")
    _require_within("merge_threads", [options.merge_threads], 1, 10_000)
    _require_within("mfu", [options.mfu], 0.001, 1)
    if options.step_s:
        _require_within("step_s", options.step_s, 1e-6, 1e6)


def _check_sizes(scenario: Scenario) -> None:
    """Apply the rules that depend on an island's number of ranks, which its site may determine."""
    for number, island in enumerate(scenario.islands):
        rules = broken_relations if has_stated_size(island.job) else broken_gateways
        if broken := list(rules(island.config, island.job.nodes * island.job.ranks)):
            raise UserError("\n".join(f"island {number}: {keys[0]} {message}" for keys, message in broken))


def _goodput(options: GoodputOptions, console: Console) -> None:
    _require_within("chips", options.chips, 1, 1e9)
    _require_within("islands", options.islands, 1, min(10_000, *options.chips))
    _require_within("days", [options.days], 0.001, 1e5)
    for name, value in asdict(options.model).items():
        _require_within(name, [value], 0 if name.endswith("_s") else 0.01, 1e6)
    if options.model.slice_chips > (smallest := min(options.chips) // max(options.islands)):
        raise UserError(
            f"--slice-chips: a slice of {options.model.slice_chips} chips exceeds the smallest island; "
            f"give at most {smallest}, or use more --chips or fewer --islands"
        )
    per_row = options.model.failures_per_s(sum(options.chips)) * options.days * failures.DAY_S
    if (count := per_row * (2 + len(options.islands))) > MAX_FAILURES:
        raise UserError(f"--days: that would simulate {count:.2g} failures; use fewer days or chips")
    rows = failures.table(options.model, options.days, options.chips, options.islands, options.seed)
    if not options.json:
        show_goodput(rows, options.chips, console)
        return
    goodput = {name: [round(cell.goodput, 2) for cell in cells] for name, cells in rows.items()}
    uptime = {name: [round(cell.uptime, 2) for cell in cells] for name, cells in rows.items()}
    print(
        json.dumps(
            {"table": goodput, "uptime": uptime, "chips": options.chips, "model": asdict(options.model)}
        )
    )


def _require_within(name: str, values: Sequence[float], low: float, high: float) -> None:
    if not values or not all(low <= value <= high for value in values):
        raise UserError(f"--{name.replace('_', '-')}: give a value from {low:g} to {high:g}")
