"""Choose the sbatch options of the small job that exports and publishes the remaining milestones at a run's end.

`slurm submit` finds options that the site accepts, while the user can still correct them. It stores them in the island's
logs for the last training job.
"""

import math
import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import Finding, UserError, unwritable
from torchtitan_diloco.slurm import chain, client
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import directives
from torchtitan_diloco.store.folder import LogPaths
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.units import slurm_seconds

PLACE = ("--partition", "-p", "--qos", "-q", "--constraint", "-C")
"""The beginnings of the options that say where a job runs."""
START_S = 300
"""Time for the job's start."""

_INHERITED = ("--account", "-A", "--cluster", "-M")
"""The small job has these because a training job submits it."""
_OF_A_NODE = ("--gres", "--gpus-per-node", "--cpus-per-task", "--threads-per-core", "--mem", "--exclusive")
"""A partition with GPUs may take no job without these."""


class Choice(msgspec.Struct, frozen=True):
    """The contents of `LogPaths.publish_options`.

    Attributes:
        given: ``slurm.publish_directives`` at the time.
        directives: The job's options, which include those.
        trials: The options of the trial jobs among which they were chosen; empty if none has succeeded.
    """

    given: list[str]
    directives: list[str]
    trials: list[list[str]] = []


def choose_publish_options(job: Job, logs: Path, warn: Callable[[str], None]) -> None:
    """Store the most modest options that can start, unless the same ones were tried before.

    Raises:
        UserError: None can start with ``slurm.publish_directives``, or ``logs`` cannot be written.
    """
    given = job.wanted.publish_directives
    candidates = [list(each) for each in dict.fromkeys(_candidates(job))]
    # The job's own time grows with the commands that are left, up to the training job's.
    longest = f"--time={job.time}" if job.time else _one_command(job)
    common = ["--nodes=1", "--ntasks=1", longest, *inherited_options(job)]
    trials = [[*common, *each] for each in candidates]
    if (stored := _stored_choice(logs)) and stored.trials == trials:
        return
    _store(logs, Choice(given, candidates[0]))  # unless a trial succeeds
    refusals = []
    for candidate, options in zip(candidates, trials, strict=True):
        try:
            refusal = _refusal(options)
        except UserError as error:
            warn(f"the job that publishes the final model could not be tried ({error}); submit again later")
            return
        if not refusal:
            _store(logs, Choice(given, candidate, trials))
            return
        refusals.append(refusal)
    problem = Finding(
        f"the training jobs are queued, but Slurm would not start the small job that publishes the "
        f"final model ({refusals[0]})",
        "set slurm.publish_directives to options that the site accepts for one task, and submit again",
    )
    if given:
        raise UserError(problem)
    warn(problem)


def publish_options(logs: Path, given: list[str]) -> list[str]:
    """Return the job's options as words, from inside a training job. ``given`` is ``slurm.publish_directives``.

    Without a stored choice, the job goes where this one runs, unless ``given`` names a place.
    """
    choice = _stored_choice(logs)
    if choice and choice.given == given:
        directives = choice.directives
    elif _names_place(given):
        directives = given
    else:
        place = {name: os.environ.get(f"SLURM_JOB_{name.upper()}") for name in ("partition", "qos")}
        directives = [*(f"--{name}={value}" for name, value in place.items() if value), *given]
    return [word for directive in directives for word in _words(directive)]


def time_option(commands: int, timeout_s: float, longest_s: float) -> str:
    """Return the ``--time`` for some commands. Slurm may accept a job that is too long, and never start it."""
    return f"--time={math.ceil(min(commands * timeout_s + START_S, longest_s) / 60)}"


def _names_place(directives: Sequence[str]) -> bool:
    return any(directive.startswith(PLACE) for directive in directives)


def _words(directive: str) -> list[str]:
    """Split a directive as sbatch splits an #SBATCH line."""
    with suppress(ValueError):  # sbatch reports an unmatched quote
        return shlex.split(directive)
    return [directive]


def _candidates(job: Job) -> Iterator[tuple[str, ...]]:
    """Yield the options to try, the most modest first."""
    given = job.wanted.publish_directives
    for beginning in small_job_places(job, given):
        yield *beginning, *given
        yield *beginning, _one_command(job), *given


def inherited_options(job: Job) -> list[str]:
    """Return the training job's account and cluster."""
    return _only(_INHERITED, job)


def small_job_places(job: Job, given: Sequence[str]) -> list[list[str]]:
    """Return the options to try before the ``given`` ones for a job of one task, the most modest first."""
    # The training job's queue may be for large jobs only.
    default = replace(job.config.slurm, partition="", qos="", directives=[])
    default_job = replace(job, config=replace(job.config, slurm=default))
    places = [_only(PLACE, job), _only(PLACE, default_job)]
    with_gpus = [[*place, *_only(_OF_A_NODE, job)] for place in places]
    return [[], *places] if _names_place(given) else [*places, *with_gpus]


def _one_command(job: Job) -> str:
    return time_option(1, job.config.milestones.longest_s, slurm_seconds(job.time) or math.inf)


def _only(beginnings: tuple[str, ...], job: Job) -> list[str]:
    return [option for option in directives(job) if option.startswith(beginnings)]


def _refusal(options: Sequence[str]) -> str:
    """Like `refusal_of`, with the memory that the job script's `hand_over` would ask for."""
    has_memory = any(option.startswith("--mem") for option in options)
    if not has_memory:
        try:
            return _queued_refusal(["--mem=16G", *options])
        except client.Refused as refused:
            if chain.SUBMIT_LIMIT.search(str(refused)):
                raise
    return refusal_of(options)


def refusal_of(options: Sequence[str]) -> str:
    """Return why a job with these options cannot start, or "". Raises UserError if Slurm cannot tell now."""
    try:
        return _queued_refusal(options)
    except client.Refused as refused:
        if chain.SUBMIT_LIMIT.search(str(refused)):
            raise
        return str(refused)


def _queued_refusal(options: Sequence[str]) -> str:
    why = chain.reason_to_wait("\n".join(f"#SBATCH {option}" for option in options))
    if why in chain.UNDECIDED:
        raise UserError(why)
    return why if chain.NEVER_STARTS.fullmatch(why) else ""


def _store(logs: Path, choice: Choice) -> None:
    try:
        write_whole(LogPaths(logs).publish_options, [msgspec.json.encode(choice)])
    except OSError as error:
        raise unwritable(logs, error) from None


def _stored_choice(logs: Path) -> Choice | None:
    with suppress(OSError, msgspec.DecodeError):  # both callers can do without a stored choice
        return msgspec.json.decode(LogPaths(logs).publish_options.read_bytes(), type=Choice)
    return None
