"""Parse Slurm durations and timestamps."""

import re
from datetime import datetime

_FORMS = (
    re.compile(r"(?:(?P<days>\d+)-)?(?P<hours>\d+):(?P<minutes>\d+):(?P<seconds>\d+)"),
    re.compile(r"(?P<days>\d+)-(?P<hours>\d+)(?::(?P<minutes>\d+))?"),
    re.compile(r"(?P<minutes>\d+)(?::(?P<seconds>\d+))?"),
)
_IN_SECONDS = {"days": 86400, "hours": 3600, "minutes": 60, "seconds": 1}


def seconds(text: str) -> int | None:
    """Parse D-HH:MM:SS, D-HH:MM, D-HH, HH:MM:SS, MM:SS or MM (sbatch(1), --time); None for anything else."""
    for form in _FORMS:
        if found := form.fullmatch(text):
            return sum(int(number or 0) * _IN_SECONDS[unit] for unit, number in found.groupdict().items())
    return None


def epoch_seconds(text: str) -> float | None:
    """Parse ``2026-03-01T18:00:00`` (local time unless a zone is given) or epoch seconds; None if invalid."""
    text = text.strip()
    if text.isascii() and text.isdigit() and len(text) > 8:  # with eight it is a date: 20260301
        return float(text)
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError, OSError):
        return None
