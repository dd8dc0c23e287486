"""``torchtitan-diloco slurm``: an island as a chain of Slurm jobs at one of the known sites."""

import socket
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, Parser, RunFile, shown
from torchtitan_diloco.cli.sources import run_folders
from torchtitan_diloco.cli.stdio import print_findings, warn
from torchtitan_diloco.config.branches import with_cooldown
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.resolved import shown as shown_value
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.errors import UserError, os_reason, unwritable
from torchtitan_diloco.observe.chain_record import record_chain
from torchtitan_diloco.observe.milestone_publishers import runs_at_island
from torchtitan_diloco.observe.reading import current_step, latest_event, read_state
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.slurm import client, queue
from torchtitan_diloco.slurm.chain import Chain
from torchtitan_diloco.slurm.job import GAP, PREPARE, PREPARE_LATER, Job
from torchtitan_diloco.slurm.preparation import failure_of, later_failure_of, require_no_failure
from torchtitan_diloco.slurm.publishing import choose_publish_options
from torchtitan_diloco.slurm.queue import match_gap_job, stop_island
from torchtitan_diloco.slurm.queued_scripts import DRAIN_REASON
from torchtitan_diloco.slurm.restarts import batch_effect, batch_notice
from torchtitan_diloco.slurm.script import script_of, script_paths
from torchtitan_diloco.slurm.sites.profiles import Profile, load_site, site_here, site_names
from torchtitan_diloco.slurm.sites.requirements import kind_at
from torchtitan_diloco.store.folder import IslandPaths, JobFile, LogPaths, RunPaths, island_name
from torchtitan_diloco.store.pins import is_pin_of, is_stored_state, pin, pin_of
from torchtitan_diloco.workflows.check.hub_defaults import with_defaults_of_hub

DRAIN = "USR2"
"""Signal that makes a batch script save, exit and block the island's later jobs."""


@dataclass(kw_only=True, slots=True)
class Submit:
    """Submit the jobs of one island. Run the command on a login node of the island's site.

    Each job resumes from the previous one, and the job that finishes training cancels the rest. Repeat the command after
    an edit, and it updates or replaces the pending jobs. Any setting of FILE, including [slurm], can be overridden with
    --section.key value.
    """

    file: RunFile
    """The run's TOML file."""
    island: Annotated[int | None, shown("N", "the only island, or the only one at --site"), ISLAND_ID] = None
    """The island to submit."""
    site: Annotated[
        str | None, shown("SITE", "the island's site in [[islands]], or detected from the hostname")
    ] = None
    """Name of the cluster's site profile."""
    chain: Annotated[int, shown("N")] = 1
    """Number of jobs that the island should have, with those already queued. They run one after the other."""
    add: bool = False
    """Submit --chain more jobs, however many the island has."""
    if_missing: bool = False
    """Submit nothing and exit with 0 if the island has finished, or has jobs that are not stopping."""
    rejoin: bool = False
    """Submit an island even though it has finished. Use this after its run was rolled back at another site."""
    dry_run: bool = False
    """Print the job script and submit nothing."""


@dataclass(kw_only=True, slots=True)
class OfRun:
    """Options that select a run and its islands."""

    run: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The run's folder or TOML file. For a run below ./outputs, its job.name is enough."""
    island: Annotated[int | None, shown("N", "all islands on this cluster"), ISLAND_ID] = None
    """Limit the command to this island."""


@dataclass(kw_only=True, slots=True)
class Status(OfRun):
    """Show a run's jobs on this cluster and the progress of its islands."""


@dataclass(kw_only=True, slots=True)
class Drain(OfRun):
    """Make islands save and exit now, and cancel pending jobs. Resume with `slurm submit`."""


@dataclass(kw_only=True, slots=True)
class Cancel(OfRun):
    """Cancel all jobs of a run on this cluster. Running jobs get the site's grace period to save."""


@dataclass(kw_only=True, slots=True)
class Sites:
    """List the known sites, or show the profile of one with the origin of each value."""

    name: Annotated[str | None, tyro.conf.Positional, shown("SITE", "list all sites")] = None
    """The site whose profile is shown."""


Command = (
    Annotated[Submit, tyro.conf.subcommand("submit")]
    | Annotated[Status, tyro.conf.subcommand("status")]
    | Annotated[Drain, tyro.conf.subcommand("drain")]
    | Annotated[Cancel, tyro.conf.subcommand("cancel")]
    | Annotated[Sites, tyro.conf.subcommand("sites")]
)
PARSER = Parser[Any]("slurm", Command, with_settings=Submit)


def main(argv: Sequence[str]) -> int:
    command, overrides = PARSER.parse(argv)
    if isinstance(command, Submit):
        return submit(command, overrides)
    if isinstance(command, Sites):
        show_sites(command.name)
    else:
        of_run(command)
    return 0


def submit(options: Submit, overrides: Sequence[str]) -> int:
    """Validate and submit an island's jobs, and return the exit code. Raises as `main` does."""
    # These import HTTP clients and NumPy, which would take most of the time of `slurm status`.
    from torchtitan_diloco.cli.preflight import island_of
    from torchtitan_diloco.workflows.check import findings

    if options.chain < 1:
        raise UserError(f"--chain {options.chain}: give a number above 0")
    if options.add and options.if_missing:
        raise UserError(
            "--if-missing leaves a queued chain as it is, and --add extends it; give only one of the two"
        )
    resolved = load_config(options.file, overrides).with_model()
    if not options.dry_run:
        resolved = with_defaults_of_hub(resolved)
    run = resolved.config
    several = not run.semi_sync.traits.standalone and run.semi_sync.num_islands > 1
    if options.island is None and several and not run.islands:
        last = run.semi_sync.num_islands - 1
        raise UserError(f"--island: specify which island this is, 0 to {last} (semi_sync.num_islands)")
    if options.site:
        load_site(options.site, options.file)  # report an unknown site before selecting the island
    config = island_of(run, options.island, options.site)
    profile = load_site(site_of(options.site, options.file, config, dry_run=options.dry_run), options.file)
    job = Job.of_island(config, profile)
    require_expanded(config, script_paths(job))
    if config.slurm.requeue and options.chain > 1:
        raise UserError(
            f"--chain {options.chain}: with slurm.requeue a single job requeues itself; use only one of the two"
        )
    purpose = findings.DRY_SUBMIT if options.dry_run else findings.SUBMIT
    found = findings.check(resolved, purpose, island=config.island.id, site=profile)
    findings.require_no_errors(found)
    print_findings(found)
    if len(job.node_counts) > 1:
        warn(f"slurm.min_nodes: {batch_notice(batch_effect(config), job.node_counts[-1], job.nodes)}")
    gap = None
    if config.slurm.backfill:
        from torchtitan_diloco.cli.backfill import gap_job_of

        gap = gap_job_of(job, run, options.file, lambda words: print(f"note: {words}", file=sys.stderr))
    kind = kind_at(config, profile)
    if kind != config.transport.kind:
        warn(
            f'transport.kind = "{kind}" for this island: {profile.name} has no outbound network (docs/guides/spool.md)'
        )
        overrides = [*overrides, "--transport.kind", kind]
    render = partial(
        script_of,
        file=options.file,
        overrides=overrides,
        expanded=resolved.expanded,
        written_paths=resolved.written_paths,
    )
    script = render(job)
    client.require_one_cluster(script)
    if options.dry_run:
        print(script, end="")
        return 0
    start(job, script, render(gap) if gap else "", options)
    return 0


def site_of(given: str | None, file: Path, config: RunConfig, *, dry_run: bool = False) -> str:
    """Return the island's site name. Raise UserError if it is unknown or conflicts with the hostname."""
    said = config.site_of(config.island.id)
    here = None if given else site_here(socket.getfqdn(), file)
    if said and here and said != here and not dry_run:
        raise UserError(
            f"--island {config.island.id}: this is {here}, and its [[islands]] table assigns it to {said}; submit "
            f"it there, or pass --site {said} if this is {said} after all"
        )
    name = given or said or here
    if name is None:
        known = ", ".join(site_names(file))
        raise UserError(f"--site: cannot detect the site from the hostname; give one of {known}")
    return name


def why_finished(config: RunConfig, folder: Path) -> str:
    """Say that the island in ``folder`` has finished and how to continue it; "" if it has more to train."""
    state, steps = read_state(folder), config.training.steps
    if (
        state is None
        or state.state != "done"
        or config.checkpoint.load_step >= 0
        or has_pending_request(folder)
    ):
        return ""
    island = f"island {config.island.id} of {config.job.name}"
    if tokens := with_cooldown(config).training.tokens:
        budget = latest_event(IslandPaths(folder).events, lambda event: event["event"] == "budget")
        spent = int(budget["tokens"]) if budget else 0
        if spent >= tokens:
            return (
                f"training.tokens = {tokens}: {island} has finished its budget of {spent:,} tokens; give more tokens "
                "to continue, or another job.name"
            )
    elif state.step >= steps:
        return (
            f"training.steps = {steps}: {island} has finished, at step {state.step}; give more steps to continue, or "
            "another job.name"
        )
    return ""


def start(job: Job, script: str, gap_script: str, options: Submit) -> None:
    """Make the island's chain and gap job match their scripts, and print what has changed. Raises UserError."""
    say = partial(print, flush=True)
    chain = Chain(job, script, say, warn)
    chain.require_only_chain(options.file)
    if options.add:
        chain.require_not_stopped()
    chain.await_ending()
    require_no_failure(job.config, chain.follow_preparation())
    if not options.rejoin and (finished := why_finished(job.config, chain.folder)):
        if not options.if_missing:
            raise UserError(finished)
        print(f"{chain.title} has finished; nothing was submitted")
    elif options.if_missing and (jobs := chain.jobs()):
        chain.keep(jobs)
    else:
        pin_origin(job.config)
        chain.match(options.chain, extend=options.add)
        jobs = chain.jobs()
        pending = sum(each.state == "PENDING" for each in jobs)
        running = sum(each.is_running for each in jobs)
        if pending or running:  # a record without jobs means a cancellation
            record_chain(chain.folder, pending=pending, running=running, limits=job.config.alerts)
        match_gap_job(job, gap_script, IslandPaths(chain.folder).logs, say, warn, chain.after)
        if runs_at_island(job.config):
            choose_publish_options(job, IslandPaths(chain.folder).logs, warn)


def pin_origin(config: RunConfig) -> None:
    """Keep the state that an island's first job will load, because its run may prune it while the job is queued."""
    origin = config.checkpoint.initial_load_path
    folder = island_folder(config)
    if not (origin and is_stored_state(origin)) or resumed_record(config):
        return
    if Path(origin).parent == IslandPaths(folder).origins:  # the original is gone already
        return
    pinned = pin_of(folder, origin)
    try:
        if not is_pin_of(pinned, Path(origin)):
            pin(Path(origin), pinned)
    except OSError as error:
        warn(
            f"checkpoint.initial_load_path: {origin} cannot be linked or copied to {folder} ({os_reason(error)}); make "
            "sure that its run keeps it until this island has started"
        )


def of_run(command: Status | Drain | Cancel) -> None:
    """Show, drain or cancel a run's jobs. Raise UserError if the run does not exist."""
    given = Path(command.run)
    here, *others = run_folders(given, command.island) if given.is_file() else [given]
    if others:
        raise UserError(
            f"RUN: {command.run} has islands in both {here} and {others[0]}; give one of these folders"
        )
    places = (here, Path("outputs") / command.run)
    folder = next((place for place in places if RunPaths(place).island_folders()), places[0])
    jobs = islands_of(folder, command.island)
    submitted_in = queue.other_folders(here, given, command.island) if given.is_file() else []
    elsewhere = [each / here for each in submitted_in]
    if not jobs and len(elsewhere) == 1:
        folder = elsewhere.pop()
        jobs = islands_of(folder, command.island)
        print(f"the run is in {folder}")
    for other in elsewhere:  # these may be independent runs of the same file
        warn(f"{other} has jobs of this run too; give that folder to reach them")
    if not jobs:
        raise UserError(
            f"RUN {command.run}: no job or folder of this run was found; give the folder of the run"
        )
    if command.island not in (None, *jobs):
        known = ", ".join(map(str, sorted(jobs)))
        raise UserError(f"--island {command.island}: this run has only islands {known} here")
    chosen = [island for island in sorted(jobs) if command.island in (None, island)]
    if elsewhere and not isinstance(command, Status) and not any(jobs[island] for island in chosen):
        raise UserError(
            f"RUN {command.run}: nothing was stopped, because {folder} has no such jobs; give a run folder "
            f"that has, such as {elsewhere[0]}"
        )
    for island in chosen:
        of_island(command, folder, island, jobs[island])


def islands_of(run: Path, chosen: int | None) -> dict[int, list[client.Queued]]:
    """Return the jobs of each island that has a job or a folder, on the clusters of the ``chosen`` island or of all."""
    jobs = queue.jobs_near(run, chosen)
    return {island: [] for island in RunPaths(run).island_folders()} | queue.by_island(run, jobs)


def of_island(
    command: Status | Drain | Cancel, run: Path, island: int, jobs: Sequence[client.Queued]
) -> None:
    """Show, drain or cancel the jobs of one island."""
    folder = run / island_name(island)
    # Most islands have no preparation under way, and need no further call of squeue.
    preparing = queue.preparation_jobs(run, island) if IslandPaths(folder).preparing.exists() else []
    has_later = IslandPaths(folder).preparing_later.exists()
    later = queue.preparation_jobs(run, island, ending=PREPARE_LATER) if has_later else []
    if isinstance(command, Status):
        show(island, folder, [*preparing, *later, *jobs])
        for failure in filter(None, [failure_of(folder, preparing), later_failure_of(folder, later)]):
            print(textwrap.indent(failure, "  "))
        return
    is_drain = isinstance(command, Drain)
    # First, so that a job's last report has it.
    record_chain(folder, pending=0, running=0, stopped=[job.number for job in jobs])
    running, waiting = stop_island(run, island, jobs, partial(drain, folder) if is_drain else client.cancel)
    if preparing or later:
        client.cancel([*preparing, *later])
        print(f"island {island}: the preparation of its data is cancelled, and `data prepare` resumes it")
    ended = "signalled to drain" if is_drain else "cancelled"
    print(f"island {island}: {running} running {ended}, {waiting} waiting cancelled")


def drain(folder: Path, jobs: Sequence[client.Queued]) -> None:
    """Tell the running ``jobs`` of the island in ``folder`` to save and exit.

    The island gets a stop file, because a job that Slurm is still preparing receives no signals.
    Each job also gets a file of its own, which stays when `submit` removes the stop file.
    """
    try:
        IslandPaths(folder).stop.write_text(DRAIN_REASON)
        IslandPaths(folder).logs.mkdir(exist_ok=True)
        for job in jobs:
            LogPaths(IslandPaths(folder).logs).job_file(job.number, JobFile.DRAINED).touch()
    except FileNotFoundError:
        warn(f"{folder} is not here: a job that has only just started may miss this; see `slurm status`")
    except OSError as error:
        warn(str(unwritable(IslandPaths(folder).stop, error)))
    client.signal_script(jobs, DRAIN)


def show(island: int, folder: Path, jobs: Sequence[client.Queued]) -> None:
    """Print an island's progress and jobs."""
    state = read_state(folder)
    said = "has not trained yet"
    if jobs and not folder.is_dir():
        said = f"{folder} is missing, so its jobs cannot start; if it was deleted, submit again"
    if state:
        trains = state.state != "running" or any(job.state != "PENDING" for job in jobs)
        said = f"{state.state}, " if trains else "no running `slurm submit` job, last seen at "
        said += f"step {current_step(folder)}"
    stopped = IslandPaths(folder).stop
    why = stopped.read_text().strip() if stopped.exists() else state.reason if state else ""
    print(f"island {island}: {said}" + (f" ({why})" if why else ""))
    for job in jobs:
        start = f", to start at {job.start}" if job.start[:1].isdigit() else ""
        about = f"{job.why}{start}" if job.state == "PENDING" else f"{job.left} left"
        purpose = " (for gaps)" * job.name.endswith(GAP) + " (prepares the data)" * job.name.endswith(PREPARE)
        if job.name.endswith(PREPARE_LATER):
            purpose = " (prepares the data for later)"
        print(f"  job {job.number} {job.state}, {about}{purpose}")


def show_sites(name: str | None) -> None:
    """All sites, or the profile of one. They include those in ./sites, which a run's file in this folder would use."""
    near = Path("run.toml")
    if name is None:
        for known in site_names(near):
            print(f"{known:<12} {load_site(known, near).site.title}")
        return
    profile: Profile = load_site(name, near)
    values = {key: shown_value(getattr(profile.site, key)) for key in profile.origins}
    for key, value in values.items():
        print(f"{key:<{max(map(len, values))}} = {value:<24}  {profile.origins[key]}")
