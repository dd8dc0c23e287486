"""The job without GPUs that runs `data prepare` for an island, and for which the island's chain waits.

The optional sources of weight 0 get a second job, for which nothing waits.

`IslandPaths.preparing` exists from the submission until a preparation has succeeded. So without a job in the queue, it shows
a failure of any kind, also one that the job itself could not record.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.site.progress import Group, is_unprepared
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.job import PREPARE, PREPARE_LATER, Job
from torchtitan_diloco.slurm.publishing import inherited_options, refusal_of, small_job_places
from torchtitan_diloco.slurm.queue import preparation_jobs
from torchtitan_diloco.slurm.queued_scripts import read_text
from torchtitan_diloco.store.folder import IslandPaths, LogPaths

MOST_CPUS = 16
GB_PER_CPU = 2
SHOWN_LINES = 3
WARNING_S = 30
"""The job requeues itself this long before its walltime ends. It has nothing to save."""


def submit_preparation(
    job: Job, render: Callable[[Sequence[str]], str], say: Callable[[str], None], group: Group
) -> None:
    """Queue the job, unless it is there with the same settings. Raises UserError.

    Args:
        render: Returns the job's script with these sbatch options.
    """
    island = IslandPaths(island_folder(job.config))
    is_needed = group == "now"
    log = LogPaths(island.logs).preparation if is_needed else LogPaths(island.logs).later_preparation
    ending = PREPARE if is_needed else PREPARE_LATER
    subject = "the data" if is_needed else "the data for later"
    name = f"--job-name={job.name}{ending}"
    cluster = client.cluster_of(render(inherited_options(job)))
    queued = preparation_jobs(run_folder(job.config), job.config.island.id, cluster, ending)
    if queued and _without_options(client.script_of(queued[0])) == render(()):
        say(f"job {queued[0].number} is preparing {subject} already; its log is {log}")
        return
    script = render([name, *_startable_options(job)])
    client.cancel(queued)  # the new job takes up their work
    with writing_to(island.path):
        island.logs.mkdir(parents=True, exist_ok=True)
        log.write_text("")
        (island.preparing if is_needed else island.preparing_later).touch()
    output = f"--output={str(log).replace('%', '%%')}"
    submitted = client.submit_visible(script, output, "--open-mode=append")
    effect = "`slurm submit` makes the chain wait" if is_needed else "the chain does not wait"
    say(f"job {submitted.number} prepares {subject}, and {effect}; its log is {log}")


def note_later_failure(config: RunConfig, error: UserError) -> None:
    """Keep an error with the optional sources for `later_failure_of`, and keep the jobs from meeting it too."""
    island = IslandPaths(island_folder(config))
    with writing_to(island.path):
        island.logs.mkdir(parents=True, exist_ok=True)
        LogPaths(island.logs).later_preparation.write_text(f"error: {error}\n")
        island.preparing_later.touch()


def require_no_failure(config: RunConfig, jobs: Sequence[Queued]) -> None:
    """Raise UserError after a failed preparation, unless the data has come in another way. See `failure_of`."""
    island = island_folder(config)
    if failure := failure_of(island, jobs):
        if any(source.weight and is_unprepared(source) for source in config.data.sources):
            raise UserError(failure)
        IslandPaths(island).preparing.unlink(missing_ok=True)


def failure_of(island: Path, jobs: Sequence[Queued]) -> str:
    """Return why the island's preparation has failed; "" if it has not. ``jobs`` are its `preparation_jobs`."""
    paths = IslandPaths(island)
    if jobs or not paths.preparing.exists():
        return ""
    log = LogPaths(paths.logs).preparation
    return (
        f"the preparation of the data has failed, so the chain does not start. {log} ends with: {_last_lines(log)}\n"
        "Remove the cause, and repeat `data prepare` and `slurm submit`. The finished work is kept"
    )


def later_failure_of(island: Path, jobs: Sequence[Queued]) -> str:
    """Like `failure_of`, for the optional sources and their jobs."""
    paths = IslandPaths(island)
    if jobs or not paths.preparing_later.exists():
        return ""
    log = LogPaths(paths.logs).later_preparation
    ending = f" {log} ends with: {_last_lines(log)}" if log.exists() else ""
    return (
        f"the preparation of the data for later has not finished, and has no job.{ending}\n"
        "Remove the cause, and repeat `data prepare` before the run gives that data weight"
    )


def _last_lines(log: Path) -> str:
    return " | ".join(read_text(log).splitlines()[-SHOWN_LINES:]) or "nothing"


def _without_options(script: str) -> str:
    header, blank, rest = script.partition("\n\n")
    return "\n".join(line for line in header.split("\n") if not line.startswith("#SBATCH ")) + blank + rest


def _startable_options(job: Job) -> list[str]:
    """Return the most modest options with which Slurm would start the job. Raises UserError if there are none."""
    given = job.wanted.prepare_directives
    cpus = min(MOST_CPUS, job.site.cpus_per_task or job.site.cpus_per_node)
    cores = f"--cpus-per-task={cpus}"
    has_memory = any(option.startswith("--mem") for option in given)
    memory = [] if has_memory else [f"--mem={GB_PER_CPU * (cpus + 1)}G"]
    time = [f"--time={job.time}"] if job.time else []
    requeue = [] if job.site.requeue is False else ["--requeue", f"--signal=B:USR1@{WARNING_S}"]
    refusals = []
    for place in small_job_places(job, given):
        for size in ([cores, *memory, *time], [cores, *time], [cores]):
            options = ["--nodes=1", "--ntasks=1", *inherited_options(job), *requeue, *size, *place, *given]
            # An array of trials would only take longer.
            refusals.append(
                refusal_of([option for option in options if not option.startswith(("--array", "-a"))])
            )
            if not refusals[-1]:
                return options
    raise UserError(
        f"Slurm would not start the job that prepares the data ({refusals[0]}); set slurm.prepare_directives to options "
        "that the site accepts for one task, or run `data prepare` without --submit"
    )
