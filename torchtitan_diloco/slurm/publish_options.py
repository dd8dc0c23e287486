"""The sbatch options of the small job that runs the remaining ``milestones.command`` at a run's end.

`slurm submit` finds options that the site accepts, and stores them in the island's logs for the last training job.
"""

import math
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.store.folder import LogPaths

PLACE = ("--partition", "-p", "--qos", "-q", "--constraint", "-C")
"""The beginnings of the options that say where a job runs."""
START_S = 300
"""Time for the job's start."""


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


def stored_choice(logs: Path) -> Choice | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(LogPaths(logs).publish_options.read_bytes(), type=Choice)
    return None


def names_place(directives: Sequence[str]) -> bool:
    return any(directive.startswith(PLACE) for directive in directives)


def time_option(commands: int, timeout_s: float, longest_s: float) -> str:
    """Return the ``--time`` for some commands. Slurm may accept a job that is too long, and never start it."""
    return f"--time={math.ceil(min(commands * timeout_s + START_S, longest_s) / 60)}"


def publish_options(logs: Path, given: list[str]) -> list[str]:
    """Return the job's options as words, from inside a training job. ``given`` is ``slurm.publish_directives``.

    Without a stored choice, the job goes where this one runs, unless ``given`` names a place.
    """
    choice = stored_choice(logs)
    if choice and choice.given == given:
        directives = choice.directives
    elif names_place(given):
        directives = given
    else:
        place = {name: os.environ.get(f"SLURM_JOB_{name.upper()}") for name in ("partition", "qos")}
        directives = [*(f"--{name}={value}" for name, value in place.items() if value), *given]
    return [word for directive in directives for word in _words(directive)]


def _words(directive: str) -> list[str]:
    """Split a directive as sbatch splits an #SBATCH line."""
    with suppress(ValueError):  # sbatch reports an unmatched quote
        return shlex.split(directive)
    return [directive]
