"""``torchtitan-diloco slurm``: an island as a chain of Slurm jobs at one of the known sites."""

import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.overrides import split_overrides
from torchtitan_diloco.cli.preflight import island_of
from torchtitan_diloco.cli.run import require_ranks
from torchtitan_diloco.config.dump import shown
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import SLURM_PATHS, require_expanded, unexpanded
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.paths import absent_paths
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.net.reachability import missing_rendezvous
from torchtitan_diloco.observe.reading import read_island, read_state
from torchtitan_diloco.sites.load import Profile, load_site, site_here, site_names
from torchtitan_diloco.sites.network import broken_transport, kind_at, sites_of
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.folders import folders_of
from torchtitan_diloco.slurm.job import Job, job_name
from torchtitan_diloco.slurm.script import script_of, script_paths

DRAIN = "USR2"
"""Signal to a job's script: save, leave, and let no later job of the island start."""


@dataclass(kw_only=True, slots=True)
class Submit:
    """Submit the jobs of one island, on a login node of its site.

    Each job goes on where the one before has stopped, and the last one needed cancels the rest. Any setting of FILE can be
    overridden with --section.key value, [slurm] among them.
    """

    file: Annotated[Path, tyro.conf.Positional]
    """The run's TOML file."""
    island: int | None = None
    """Which island (default: the only one)."""
    site: str | None = None
    """Name of the site's profile (default: what the [[islands]] table says, or what this machine's name tells)."""
    chain: int = 1
    """Number of jobs, one after the other."""
    add: bool = False
    """Submit although jobs of this island are queued, to make its chain longer."""
    dry_run: bool = False
    """Print the script and submit nothing."""


@dataclass(kw_only=True, slots=True)
class OfRun:
    """Which islands are meant."""

    run: str
    """Name of the run (job.name), or its folder where that is not below ./outputs."""
    island: int | None = None
    """Only this island."""


@dataclass(kw_only=True, slots=True)
class Status(OfRun):
    """Show the jobs of a run on this cluster, and how far its islands are."""


@dataclass(kw_only=True, slots=True)
class Drain(OfRun):
    """Let islands save and leave now; jobs that wait are cancelled. `slurm submit` goes on from there."""


@dataclass(kw_only=True, slots=True)
class Cancel(OfRun):
    """Cancel all jobs of a run on this cluster. What runs is given as long to save as the site gives any job."""


@dataclass(kw_only=True, slots=True)
class Sites:
    """List the known sites, or show the profile of one with the origin of each value."""

    name: Annotated[str | None, tyro.conf.Positional] = None
    """Of the site."""


Command = (
    Annotated[Submit, tyro.conf.subcommand("submit")]
    | Annotated[Status, tyro.conf.subcommand("status")]
    | Annotated[Drain, tyro.conf.subcommand("drain")]
    | Annotated[Cancel, tyro.conf.subcommand("cancel")]
    | Annotated[Sites, tyro.conf.subcommand("sites")]
)


def main(argv: Sequence[str]) -> int:
    """The sub-command; returns the exit code. Raises UserError for wrong usage or configuration, and where Slurm refuses."""
    own, overrides = split_overrides(argv)
    command = tyro.cli(Command, args=own, prog="torchtitan-diloco slurm", description=__doc__)  # type: ignore[arg-type]
    if isinstance(command, Submit):
        return submit(command, overrides)
    if overrides:
        raise UserError(f"{overrides[0]}: only `slurm submit` takes settings")
    if isinstance(command, Sites):
        show_sites(command.name)
    else:
        of_run(command)
    return 0


def submit(options: Submit, overrides: Sequence[str]) -> int:
    """The exit code; raises UserError as `main` does."""
    if any(word.partition("=")[0] == "--island.id" for word in overrides):
        raise UserError("island.id: `slurm submit` takes --island N instead")
    if options.chain < 1:
        raise UserError(f"--chain {options.chain}: give a number above 0")
    resolved = load_config(options.file, overrides).with_model()
    run = resolved.config
    several = not run.semi_sync.traits.standalone and run.semi_sync.num_islands > 1
    if options.island is None and several and not run.islands:
        last = run.semi_sync.num_islands - 1
        raise UserError(f"--island: say which island this is, 0 to {last} (semi_sync.num_islands)")
    if options.site:
        load_site(options.site, options.file)  # a wrong name is to be told before the island that it leads to
    config = island_of(run, options.island, options.site)
    profile = load_site(site_of(options, config), options.file)
    if broken := list(broken_transport(config, sites_of(run, options.file) | {config.island.id: profile})):
        raise UserError("\n".join(broken))
    job = Job.of_island(config, profile)
    require_expanded(config, script_paths(job))
    require_ranks(config, job.nodes * job.ranks)
    if config.slurm.requeue and options.chain > 1:
        raise UserError(
            f"--chain {options.chain}: with slurm.requeue one job does it all; leave one of them out"
        )
    for absent in (*absent_paths(config), *unexpanded(config, SLURM_PATHS)):
        warn(f"{absent}; if its jobs do not find it either, they will end")
    kind = kind_at(config, profile)
    lacks = missing_rendezvous(replace(config, transport=replace(config.transport, kind=kind)))
    refused = []
    for why, sure in [*job.refusals(), *([(lacks, True)] if lacks else [])]:
        if sure and not options.dry_run:
            refused.append(why)
        else:
            warn(why)
    if refused:
        raise UserError("\n".join(refused))
    if kind != config.transport.kind:
        warn(f'transport.kind = "{kind}" for this island: nothing gets out of {profile.name} (docs/spool.md)')
        overrides = [*overrides, "--transport.kind", kind]
    script = script_of(job, options.file, overrides, resolved.expanded)
    if options.dry_run:
        print(script, end="")
        return 0
    start(job, script, options)
    return 0


def site_of(options: Submit, config: RunConfig) -> str:
    """Name of the site that the island is at. Raises UserError where nothing tells."""
    said = next((table.site for table in config.islands if table.id == config.island.id), "")
    here = None if options.site else site_here(socket.getfqdn(), options.file)
    if said and here and said != here and not options.dry_run:
        raise UserError(
            f"--island {config.island.id}: this is {here}, and its [[islands]] table says that it is at {said}; submit "
            f"it there, or say --site {said} if this is {said} after all"
        )
    name = options.site or said or here
    if name is None:
        known = ", ".join(site_names(options.file))
        raise UserError(f"--site: this machine's name does not tell its site; give one of {known}")
    return name


def start(job: Job, script: str, options: Submit) -> None:
    """Submit the chain, and say what has become of it. Raises UserError where not even one job could be submitted."""
    folder = Path(folders_of(job.config)[0])
    state, steps = read_state(folder), job.config.training.steps
    if state and state.state == "done" and state.step >= steps and job.config.checkpoint.load_step < 0:
        raise UserError(
            f"training.steps = {steps}: island {job.config.island.id} of {job.config.job.name} has finished, at step "
            f"{state.step}; give more steps to go on, or another job.name"
        )
    there = [str(queued.number) for queued in client.queued() if queued.name == job.name]
    if there and not options.add:
        raise UserError(
            f"island {job.config.island.id} of {job.config.job.name} has jobs already ({', '.join(there)}): --add makes its "
            "chain longer, `slurm cancel` ends it, and another run needs another job.name"
        )
    if there and (folder / "stop").exists():
        raise UserError(
            f"island {job.config.island.id} of {job.config.job.name} is told to stop ({folder / 'stop'}), and "
            f"has jobs that have not ended yet ({', '.join(there)}); submit once they have, see `slurm status`"
        )
    try:
        (folder / "logs").mkdir(parents=True, exist_ok=True)
        for name in () if there else ("stop", "starts"):  # what an earlier chain has left for those after it
            (folder / name).unlink(missing_ok=True)
    except OSError as error:
        raise unwritable(folder, error) from None
    numbers: list[int] = []
    for _ in range(options.chain):
        try:
            numbers.append(client.submit(script))
        except UserError as refused:
            if not numbers:
                raise
            warn(f"only {len(numbers)} of {options.chain} jobs: {refused}; submit more with --add later")
            break
    which = (
        f"jobs {numbers[0]} to {numbers[-1]}, one after the other"
        if len(numbers) > 1
        else f"job {numbers[0]}"
    )
    print(f"island {job.config.island.id} at {job.profile.name}: {which}; logs are in {folder / 'logs'}")


def of_run(command: Status | Drain | Cancel) -> None:
    """Do it to the jobs of a run. Raises UserError where there is no such run."""
    places = (Path(command.run), Path("outputs") / command.run)
    folder = next((place for place in places if any(place.glob("island-*"))), places[0])
    prefix = job_name(folder, "")
    jobs: dict[int, list[client.Queued]] = {
        int(path.name.removeprefix("island-")): []
        for path in folder.glob("island-*")
        if path.name[7:].isdigit()
    }
    for job in client.queued():
        if job.name.startswith(prefix) and job.name.removeprefix(prefix).isdigit():
            jobs.setdefault(int(job.name.removeprefix(prefix)), []).append(job)
    if not jobs:
        raise UserError(
            f"--run {command.run}: there is neither a job nor a folder of it here; give the folder of the run"
        )
    if command.island not in (None, *jobs):
        known = ", ".join(map(str, sorted(jobs)))
        raise UserError(f"--island {command.island}: of this run there are islands {known} here")
    for island in sorted(jobs):
        if command.island not in (None, island):
            continue
        waiting = [job for job in jobs[island] if job.state == "PENDING"]
        running = [job for job in jobs[island] if job.state != "PENDING"]
        if isinstance(command, Status):
            show(island, folder / f"island-{island}", jobs[island])
            continue
        client.cancel(waiting)  # first, or the next one would start
        if isinstance(command, Drain):
            if running:
                stop(folder / f"island-{island}")
            client.signal_script(running, DRAIN)
        else:
            client.cancel(running)
        ended = "told to save and leave" if isinstance(command, Drain) else "cancelled"
        print(f"island {island}: {len(running)} running {ended}, {len(waiting)} waiting cancelled")


def stop(folder: Path) -> None:
    """Leave a note that no job of the island is to start: one that Slurm still prepares does not get signals."""
    try:
        (folder / "stop").write_text("drained by its user\n")
    except FileNotFoundError:
        warn(f"{folder} is not here: a job that has only just started may miss this; see `slurm status`")
    except OSError as error:
        warn(str(unwritable(folder / "stop", error)))


def show(island: int, folder: Path, jobs: Sequence[client.Queued]) -> None:
    """One island: how far it is, and its jobs."""
    state = read_state(folder)
    said = "has not trained yet"
    if state:
        trains = state.state != "running" or any(job.state != "PENDING" for job in jobs)
        said = f"{state.state}, " if trains else "no job of `slurm submit` runs it, last seen at "
        said += f"step {read_island(folder).current_step}"
    stopped = folder / "stop"
    why = stopped.read_text().strip() if stopped.exists() else state.reason if state else ""
    print(f"island {island}: {said}" + (f" ({why})" if why else ""))
    for job in jobs:
        start = f", to start at {job.start}" if job.start[:1].isdigit() else ""
        about = f"{job.why}{start}" if job.state == "PENDING" else f"{job.left} left"
        print(f"  job {job.number} {job.state}, {about}")


def show_sites(name: str | None) -> None:
    """All sites, or the profile of one."""
    if name is None:
        for known in site_names():
            print(f"{known:<12} {load_site(known).site.title}")
        return
    profile: Profile = load_site(name)
    values = {key: shown(getattr(profile.site, key)) for key in profile.origins}
    for key, value in values.items():
        print(f"{key:<{max(map(len, values))}} = {value:<24}  {profile.origins[key]}")


def warn(words: str) -> None:
    """On stderr: what is on stdout may be a script."""
    print(f"warning: {words}", file=sys.stderr)
