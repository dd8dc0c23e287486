"""``torchtitan-diloco selftest``: check the installation on this machine's devices or on compute nodes."""

import json
import math
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.cli.arguments import (
    ISLAND_ID,
    Also,
    Parser,
    shown,
    shown_as_output,
)
from torchtitan_diloco.cli.preflight import island_of
from torchtitan_diloco.cli.stdio import warn
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, UserError
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import script_paths
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.store.events import write_json
from torchtitan_diloco.util.versions import versions
from torchtitan_diloco.workflows.plan.scenario import DEFAULT_SITE, sequences_per_pass
from torchtitan_diloco.workflows.run.selftest.checks import CHECKS, FABRIC, Suite, run_check
from torchtitan_diloco.workflows.run.selftest.job import LOG, REPORT, script_of, wait_for_report
from torchtitan_diloco.workflows.run.selftest.trial import CONFIG, SETTINGS, is_applied_setting, own_settings
from torchtitan_diloco.workflows.run.signals import interruptible

WALLTIME = "00:30:00"
ON_ONE_NODE = ",".join(name for name in CHECKS if name != FABRIC)

_IN_QUEUED_JOBS = Also("--folder")
"""The self-test jobs that release 1.0.0 has queued pass this instead of --output."""


@dataclass(kw_only=True, slots=True)
class Selftest:
    """Train a tiny model with each method, kill and rejoin an island, save, resume, and compare losses with a CPU run.

    Uses up to four GPUs, or the CPU if there are none. With --site, set the job's options with --slurm.KEY VALUE. Exits
    with 1 if a check fails.
    """

    file: Annotated[Path | None, tyro.conf.Positional, shown("FILE", "none")] = None
    """A run's TOML file. The tiny model uses its settings for CUDA graphs, compilation, precision and the optimizer. It also
    has several sequences per batch, gradient accumulation and tied embeddings if the run has them. With --site, the job also
    uses its [slurm] settings, except for the size and the walltime."""
    site: Annotated[str | None, shown("SITE", "run on this machine")] = None
    """Submit a Slurm job with this site profile, and wait for it."""
    nodes: Annotated[int | None, shown("N", "2 if the island has several, else 1")] = None
    """The nodes of that job. With several, the check "fabric" sends FSDP's and Muon's collectives between them."""
    island: Annotated[int | None, shown("N", "the island at the site"), ISLAND_ID] = None
    """The island of FILE whose settings apply."""
    only: Annotated[str, shown("CHECK,...")] = ON_ONE_NODE
    """The checks to run, separated by commas. With --site, the default also includes "fabric"."""
    folder: Annotated[Path | None, shown_as_output("FOLDER", "outputs/selftest-TIME"), _IN_QUEUED_JOBS] = None
    """A new or empty folder for the runs, the logs and report.json."""
    timeout: Annotated[float, shown("SECONDS")] = 600.0
    """Time to wait for each run."""
    json: tyro.conf.FlagCreatePairsOff[bool] = False
    """Print the result as one JSON object, for a bug report."""
    dry_run: tyro.conf.FlagCreatePairsOff[bool] = False
    """With --site, print the job script and submit nothing."""


PARSER = Parser[Selftest]("selftest", Selftest, with_settings=Selftest)


def main(argv: Sequence[str]) -> int:
    options, overrides = PARSER.parse(argv)
    if options.site and options.only == ON_ONE_NODE:
        options.only = f"{FABRIC},{ON_ONE_NODE}"
    _validate(options, overrides)
    folder = (options.folder or Path("outputs", time.strftime("selftest-%Y%m%d-%H%M%S"))).absolute()
    resolved = load_config(options.file or CONFIG, overrides)
    config = _island(options, resolved.config)
    settings = own_settings(config, resolved.written, _sequences_per_pass(options, config))
    if options.site is None:
        report = _run_here(options, folder, settings)
    else:
        job = _job(options, options.site, config, overrides)
        arguments = [f"--only={options.only}", f"--timeout={options.timeout}"]
        script = script_of(job, folder, arguments, settings, options.timeout)
        if options.dry_run:
            print(script, end="")
            return EXIT_DONE
        report = _run_job(options, script, folder)
    verdict = "passed" if report["passed"] else "FAILED"
    print(json.dumps(report, indent=1) if options.json else f"selftest {verdict}; its files are in {folder}")
    return EXIT_DONE if report["passed"] else EXIT_FAILED


def _validate(options: Selftest, overrides: Sequence[str]) -> None:
    for name in options.only.split(","):
        if name not in CHECKS:
            raise UserError(f'--only: there is no check "{name}"; choose from {", ".join(CHECKS)}')
    if not 0 < options.timeout < math.inf:
        raise UserError(f"--timeout {options.timeout:g}: give a number of seconds above 0")
    for key in (word.partition("=")[0] for word in overrides if word.startswith("--")):
        of_job = key.startswith("--slurm.")
        is_accepted = of_job or is_applied_setting(
            key.removeprefix("--").replace("no-", "").replace("-", "_")
        )
        if key == "--slurm.nodes":
            raise UserError(f"{key} is the size of a training job; give --nodes for that of selftest")
        if key == "--slurm.ranks" or ("." in key and not is_accepted):
            raise UserError(f"{key}: selftest trains its own model on one node; leave it out")
        if of_job and options.site is None:
            raise UserError(f"{key} describes a Slurm job; add --site NAME or leave it out")
    if options.nodes is not None:
        if options.site is None or options.nodes < 1:
            raise UserError("--nodes is the size of a Slurm job; give at least 1, together with --site NAME")
        if options.nodes > 1 and FABRIC not in options.only.split(","):
            raise UserError(f'--nodes: only the check "{FABRIC}" uses several nodes; add it to --only')
    if options.dry_run and options.site is None:
        raise UserError("--dry-run prints a Slurm job; add --site NAME or leave it out")
    if options.island is not None and options.file is None:
        raise UserError("--island selects an island of FILE; give the file or leave it out")


def _island(options: Selftest, run: RunConfig) -> RunConfig:
    """Return the settings of the chosen island. On this machine, the default is the first, if only the batches differ."""
    if options.file and (options.site or options.island is not None):
        return island_of(run, options.island, options.site)
    if own := [key for table in run.islands for key in table.settings if is_applied_setting(key)]:
        raise UserError(f"--island: an [[islands]] table sets its own {own[0]}; choose the island to test")
    return island_configs(run)[0]


def _sequences_per_pass(options: Selftest, config: RunConfig) -> int:
    """Return the island's batch without gradient accumulation. It is 0 if the island's site is unknown here."""
    site = options.site or config.site_of(config.island.id)
    with suppress(UserError):  # a test on this machine needs no profile
        return sequences_per_pass(Job.of_island(config, load_site(site or DEFAULT_SITE, options.file)))
    return 0


def _create(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        of_job = (LOG, SETTINGS, FABRIC) if (folder / LOG).exists() else ()
        used = any(path.name not in of_job for path in folder.iterdir())
        if not used:
            (folder / REPORT).touch()
            (folder / REPORT).unlink()
    except OSError as error:
        raise UserError(f"--output: cannot write to {folder} ({error.strerror}); choose another") from error
    if used:
        raise UserError(f"--output: {folder} is not empty; choose a new one")


def _run_here(options: Selftest, folder: Path, settings: dict[str, Any]) -> dict[str, Any]:
    _create(folder)
    installed, checks = versions(options.timeout), []
    _show_setup(options, installed, settings)
    suite = Suite(folder, timeout_s=options.timeout, settings=settings)
    with interruptible():
        for name in dict.fromkeys(options.only.split(",")):
            checks.append(run_check(suite, name))
            _show_check(options, checks[-1])
    report = {
        "passed": all(check["result"] != "fail" for check in checks),
        "versions": installed,
        "settings": settings,
        "checks": checks,
    }
    write_json(folder / REPORT, report)
    return report


def _default_nodes(options: Selftest, training: Job) -> int:
    """Return 2 if the fabric is to be checked and the island uses it, unless the queue takes only single nodes."""
    if options.only == FABRIC:
        return 2
    if training.nodes == 1 or FABRIC not in options.only.split(","):
        return 1
    return min((2, 1), key=lambda nodes: len(list(replace(training, nodes=nodes).refusals())))


def _job(options: Selftest, site: str, config: RunConfig, overrides: Sequence[str]) -> Job:
    profile = load_site(site, options.file or Path(CONFIG.name))  # without a file, look in ./sites
    if not any(word.partition("=")[0] == "--slurm.time" for word in overrides):
        config = replace(config, slurm=replace(config.slurm, time=WALLTIME))
    training = Job.of_island(config, profile)
    job = replace(training, nodes=options.nodes or _default_nodes(options, training))
    require_expanded(config, [key for key in script_paths(job) if key.startswith("slurm.")])
    for why, certain in job.refusals():
        if certain and not options.dry_run:
            raise UserError(why)
        warn(why)
    return job


def _run_job(options: Selftest, script: str, folder: Path) -> dict[str, Any]:
    _create(folder)
    job = client.submit_visible(script)
    print(
        f"waiting for job {job.number}; after Ctrl-C it continues, and writes to {folder / LOG}",
        file=sys.stderr,
    )
    report = wait_for_report(job.number, folder, job.cluster)
    _show_setup(options, report["versions"], report.get("settings", {}))
    for check in report["checks"]:
        _show_check(options, check)
    return report


def _show_setup(options: Selftest, installed: dict[str, str], settings: dict[str, Any]) -> None:
    lines = [f"{name:<18} {version}" for name, version in installed.items()]
    lines += [f"{'setting':<18} {key} = {json.dumps(value)}" for key, value in settings.items()]
    if not options.json:
        print(*lines, "", sep="\n", flush=True)


def _show_check(options: Selftest, check: dict[str, Any]) -> None:
    line = "{result}  {name:<10} {seconds:4.0f} s  {detail}".format(**check)
    print(line.replace("\n", "\n      "), file=sys.stderr if options.json else sys.stdout, flush=True)
