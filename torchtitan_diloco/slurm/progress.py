"""Count the jobs of a chain that have left no new checkpoint, in the island's ``starts`` file.

Each job appends ``STEP JOB``, with the step of the checkpoint that it began at. A later line
``waited JOB [SECONDS [hub [COUNT]]]`` takes that one back. COUNT is the number of waits for the hub so far, which a
checkpoint of unmerged work must not reset. The job scripts of earlier releases read and write the same lines.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.observe.reading import HUB
from torchtitan_diloco.store.folder import StepPaths, step_folders, step_of

WAITED = "waited"


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a chain since its latest new checkpoint.

    Attributes:
        step: Step of that checkpoint, or 0.
        jobs: Consecutive jobs that began at that step and did more than wait.
        waited_s: Seconds that this job has waited for other islands, over all its requeues.
        hub_waits: How often this job has found the hub down.
        waits: How often it has waited, for whatever reason.
    """

    step: int
    jobs: int
    waited_s: int
    hub_waits: int
    waits: int = 0


def read_progress(starts: Path, checkpoints: Path, job: str) -> Progress:
    """Read the progress in the file ``starts`` as Slurm job ``job`` sees it. Raises OSError."""
    complete = (path for path in step_folders(checkpoints) if os.path.exists(StepPaths(path).commit_marker))
    step = max(map(step_of, complete), default=0)
    jobs = waited_s = hub_waits = waits = 0
    for line in starts.read_text(errors="replace").splitlines():
        first, writer, seconds, cause, count, *_ = *line.split(), "", "", "", "", ""
        if first == str(step):
            jobs += 1
        elif first == WAITED:
            jobs = max(0, jobs - 1)
            if writer == job:
                waits += 1
                waited_s += int(seconds) if seconds.isdecimal() else 0
                hub_waits = int(count) if count.isdecimal() else hub_waits + (cause == HUB)
        elif first:
            jobs = waited_s = hub_waits = waits = 0
    return Progress(step, jobs, waited_s, hub_waits, waits)


def record(starts: Path, *words: object) -> None:
    """Append a line to the ``starts`` file. Raises OSError."""
    with starts.open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")
