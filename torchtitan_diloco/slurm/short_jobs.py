"""Count the time of a job with ``slurm.backfill`` that release 0.9.0 has queued, which takes the gaps itself."""

from pathlib import Path

from torchtitan_diloco.slurm.queued_scripts import read_text
from torchtitan_diloco.store.folder import JobFile, LogPaths


def has_time_left(logs: Path, job: str, *, spent_s: int, time_s: int, time_min_s: int) -> bool:
    """Add a start of ``spent_s`` to a job's total, and return whether the rest of ``time_s`` is worth another.

    If it is not, the count begins again, for a job that requeues itself anyway. Raises OSError.
    """
    file = LogPaths(logs).job_file(job, JobFile.USED)
    earlier = read_text(file).strip()
    used_s = spent_s + (int(earlier) if earlier.isdecimal() else 0)
    if used_s + time_min_s > time_s:
        file.unlink(missing_ok=True)
        return False
    logs.mkdir(exist_ok=True)
    file.write_text(f"{used_s}\n")
    return True
