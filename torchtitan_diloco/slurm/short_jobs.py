"""Count the time of a job that starts in gaps of the schedule, so that it lasts as long as a whole job would."""

from pathlib import Path

from torchtitan_diloco.slurm.queued_scripts import USED, read_text


def is_last_start(logs: Path, job: str, *, spent_s: int, time_s: int, time_min_s: int) -> bool:
    """Return whether a start of ``spent_s`` leaves too little of the job's ``time_s`` for another."""
    return _used_s(logs, job) + spent_s + time_min_s > time_s


def _used_s(logs: Path, job: str) -> int:
    earlier = read_text(logs / f"{job}.{USED}").strip()
    return int(earlier) if earlier.isdecimal() else 0


def has_time_left(logs: Path, job: str, *, spent_s: int, time_s: int, time_min_s: int) -> bool:
    """Add a start of ``spent_s`` to a job's total, and return whether the rest of ``time_s`` is worth another.

    If it is not, the count begins again, for a job that requeues itself anyway. Raises OSError.
    """
    file = logs / f"{job}.{USED}"
    if is_last_start(logs, job, spent_s=spent_s, time_s=time_s, time_min_s=time_min_s):
        file.unlink(missing_ok=True)
        return False
    logs.mkdir(exist_ok=True)
    file.write_text(f"{_used_s(logs, job) + spent_s}\n")
    return True
