"""Drain or cancel an island's jobs, which may start, end or requeue themselves meanwhile."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm import client
from torchtitan_diloco.slurm.client import Queued
from torchtitan_diloco.slurm.queue import by_island, jobs_near

POLL_S = 5
MOST_POLLS = 18
"""A minute and a half, because some sites answer squeue from a cache."""


def stop_island(
    run: Path, island: int, jobs: Sequence[Queued], stop: Callable[[Sequence[Queued]], None]
) -> tuple[int, int]:
    """Cancel an island's pending ``jobs``, call ``stop`` with the running ones, and return the numbers of both.

    The queue is read again until it shows no other job. Raises UserError if one remains.
    """
    stopped: set[int] = set()
    cancelled: set[int] = set()
    for poll in range(MOST_POLLS):
        waiting = [job for job in jobs if job.state == "PENDING"]
        client.cancel_pending(waiting)  # first, or the next one would start
        # A completing job takes no signal, but may have requeued itself.
        client.cancel(job for job in jobs if job.state == "COMPLETING")
        running = [job for job in jobs if job.is_running and job.number not in stopped]
        if running:
            stop(running)
        stopped.update(job.number for job in running)
        cancelled.update(job.number for job in waiting)
        time.sleep(POLL_S if poll else 0)
        jobs = by_island(run, jobs_near(run, island)).get(island, [])
        left = [
            job for job in jobs if job.state == "PENDING" or (job.is_running and job.number not in stopped)
        ]
        if not left:
            return len(stopped), len(cancelled - stopped)
    numbers = " ".join(str(job.number) for job in left)
    raise UserError(
        f"island {island} still has jobs after scancel; repeat the command, or run `scancel {numbers}`"
    )
