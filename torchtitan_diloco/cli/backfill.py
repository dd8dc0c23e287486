"""Size the job that takes the gaps of Slurm's schedule."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.branches import with_known_cooldown
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.util.units import slurm_seconds
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.scenario import build_scenario
from torchtitan_diloco.workflows.plan.timing import predict, shortest_job_s

ASSUMED_WAN = "1Gbit,50ms"
"""The run's file does not describe its links."""
_OWN_OPTIONS = ("--time", "-t", "--nodes", "-N", "--ntasks", "-n", "--job-name", "-J")
"""The beginnings of the sbatch options that would override the gap job's time, nodes and name."""


def gap_job_of(job: Job, run: RunConfig, file: Path, note: Callable[[str], None]) -> Job | None:
    """Return the gap job of a chain of ``job``; None if it would fit no smaller gap. Raises UserError."""
    gap = _with_time_min(job, run, file, note)
    if slurm_seconds(gap.time_min) == slurm_seconds(job.time) and gap.node_range == job.node_range:
        return None
    note(f"slurm.backfill: the job {gap.name} asks for --time-min={gap.time_min} --nodes={gap.node_range}")
    return gap


def _with_time_min(job: Job, run: RunConfig, file: Path, note: Callable[[str], None]) -> Job:
    """Return the job with ``slurm.time_min``, or else with the shortest job that `plan` predicts. Raises UserError."""
    whole_s = slurm_seconds(job.time)
    if not whole_s:
        raise UserError(
            f"slurm.backfill: the profile of {job.profile.name} has no time limit here; set slurm.time"
        )
    for option in (*job.site.directives, *job.wanted.directives):
        if option.startswith(_OWN_OPTIONS):
            raise UserError(
                f"slurm.backfill: the directive {option} would override it; use slurm.time, slurm.time_min, "
                "slurm.nodes, slurm.min_nodes and job.name instead"
            )
    if given := job.wanted.time_min:
        if (slurm_seconds(given) or 0) > whole_s:
            raise UserError(f"slurm.time_min ({given}) is more than the walltime of {job.time}; lower it")
        with suppress(UserError):  # the user may have set it because there is no prediction
            if 2 * (slurm_seconds(given) or 0) < (useful_s := _predicted_s(job, run, file)):
                note(
                    f"slurm.time_min: {given} is {slurm_seconds(given)} s, "
                    f"but with links of {ASSUMED_WAN} a useful job takes "
                    f"at least {math.ceil(useful_s / 60)} minutes; a shorter one may end before its work is merged"
                )
        return replace(job, time_min=given)
    minutes = math.ceil(_predicted_s(job, run, file) / 60)
    predicted = f"slurm.backfill: with links of {ASSUMED_WAN}, a useful job takes at least {minutes} minutes"
    remedy = 'for your own links, set slurm.time_min to the "Shortest job" of `plan --wan`'
    if 60 * minutes >= whole_s:
        note(f"{predicted}, so each job waits for its whole walltime of {job.time}; {remedy}")
        return replace(job, time_min=job.time)
    note(f"{predicted}; {remedy}")
    return replace(job, time_min=str(minutes))


def _predicted_s(job: Job, run: RunConfig, file: Path) -> float:
    # A scenario has only the islands that begin the run, and this one may join later.
    count = max(run.semi_sync.num_islands, job.config.island.id + 1)
    run = replace(run, semi_sync=replace(run.semi_sync, num_islands=count))
    try:
        scenario = build_scenario(
            with_known_cooldown(run), [parse_link(ASSUMED_WAN)], near=file, site=job.profile.name
        )
    except UserError as error:
        raise UserError(
            f'slurm.time_min: set it to the "Shortest job" of `plan`, which cannot predict that by itself here ({error})'
        ) from None
    return shortest_job_s(scenario, scenario.islands[job.config.island.id], predict(scenario))
