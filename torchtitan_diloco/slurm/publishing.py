"""Find options with which the site starts the job that publishes the final model, while the user can still correct them."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import Finding, UserError, unwritable
from torchtitan_diloco.slurm import client, trial
from torchtitan_diloco.slurm.chain import SUBMIT_LIMIT
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.publish_options import PLACE, Choice, names_place, stored_choice, time_option
from torchtitan_diloco.slurm.script import directives
from torchtitan_diloco.store.folder import LogPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.times import seconds

_INHERITED = ("--account", "-A", "--cluster", "-M")
"""The small job has these because a training job submits it."""
_OF_A_NODE = ("--gres", "--gpus-per-node", "--cpus-per-task", "--threads-per-core", "--mem", "--exclusive")
"""A partition with GPUs may take no job without these."""


def choose_publish_options(job: Job, logs: Path, warn: Callable[[str], None]) -> None:
    """Store the most modest options that can start, unless the same ones were tried before.

    Raises:
        UserError: None can start with ``slurm.publish_directives``, or ``logs`` cannot be written.
    """
    given = job.wanted.publish_directives
    candidates = [list(each) for each in dict.fromkeys(_candidates(job))]
    # The job's own time grows with the commands that are left, up to the training job's.
    longest = f"--time={job.time}" if job.time else _one_command(job)
    common = ["--nodes=1", "--ntasks=1", longest, *_only(_INHERITED, job)]
    trials = [[*common, *each] for each in candidates]
    if (stored := stored_choice(logs)) and stored.trials == trials:
        return
    _store(logs, Choice(given, candidates[0]))  # unless a trial succeeds
    refusals = []
    for candidate, options in zip(candidates, trials, strict=True):
        try:
            refusal = _refusal(options)
        except UserError as doubt:
            warn(f"the job that publishes the final model could not be tried ({doubt}); submit again later")
            return
        if not refusal:
            _store(logs, Choice(given, candidate, trials))
            return
        refusals.append(refusal)
    problem = Finding(
        f"the training jobs are queued, but Slurm would not start the small job that runs milestones.command for "
        f"the final model ({refusals[0]})",
        "set slurm.publish_directives to options that the site accepts for one task, and submit again",
    )
    if given:
        raise UserError(problem)
    warn(problem)


def _candidates(job: Job) -> Iterator[tuple[str, ...]]:
    """Yield the options to try, the most modest first."""
    given = job.wanted.publish_directives
    # The training job's queue may be for large jobs only.
    default = replace(job.config.slurm, partition="", qos="", directives=[])
    places = [_only(PLACE, job), _only(PLACE, replace(job, config=replace(job.config, slurm=default)))]
    with_gpus = [[*place, *_only(_OF_A_NODE, job)] for place in places]
    for beginning in [[], *places] if names_place(given) else [*places, *with_gpus]:
        yield *beginning, *given
        yield *beginning, _one_command(job), *given


def _one_command(job: Job) -> str:
    return time_option(1, job.config.milestones.timeout_s, seconds(job.time) or math.inf)


def _only(beginnings: tuple[str, ...], job: Job) -> list[str]:
    return [option for option in directives(job) if option.startswith(beginnings)]


def _refusal(options: Sequence[str]) -> str:
    """Return why a job with these options cannot start, or "". Raises UserError if Slurm cannot tell now."""
    refusal = ""
    # The job script's `hand_over` does the same.
    has_memory = any(option.startswith("--mem") for option in options)
    for memory in [[]] if has_memory else [["--mem=16G"], []]:
        try:
            why = trial.reason_to_wait("\n".join(f"#SBATCH {option}" for option in (*memory, *options)))
        except client.Refused as refused:
            if SUBMIT_LIMIT.search(refusal := str(refused)):
                raise
            continue
        if why in trial.UNDECIDED:
            raise UserError(why)
        return why if trial.NEVER.fullmatch(why) else ""
    return refusal


def _store(logs: Path, choice: Choice) -> None:
    try:
        write_whole(LogPaths(logs).publish_options, [msgspec.json.encode(choice)])
    except OSError as error:
        raise unwritable(logs, error) from None
