"""Sizes, times and lists as text: format them for people, and parse Slurm durations and timestamps."""

import re
from collections.abc import Sequence
from datetime import datetime

SIZE_UNITS = ((1e15, "PB"), (1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
TIME_UNITS = ((86400, "days"), (3600, "h"), (60, "min"), (1, "s"))

_SLURM_DURATIONS = (
    re.compile(r"(?:(?P<days>\d+)-)?(?P<hours>\d+):(?P<minutes>\d+):(?P<seconds>\d+)"),
    re.compile(r"(?P<days>\d+)-(?P<hours>\d+)(?::(?P<minutes>\d+))?"),
    re.compile(r"(?P<minutes>\d+)(?::(?P<seconds>\d+))?"),
)
_IN_SECONDS = {"days": 86400, "hours": 3600, "minutes": 60, "seconds": 1}


def size(nbytes: float) -> str:
    """Format a byte count with three significant digits."""
    rounded = _significant(nbytes, 3)
    for unit, symbol in SIZE_UNITS:
        if rounded >= unit:
            return f"{rounded / unit:g} {symbol}"
    return f"{nbytes:.0f} bytes"


def time_unit(seconds: float) -> tuple[int, str]:
    """Return the length and symbol of a suitable unit."""
    return next((unit for unit in TIME_UNITS if seconds >= 2 * unit[0]), TIME_UNITS[-1])


def duration(seconds: float) -> str:
    length, symbol = time_unit(seconds)
    if length > 1:
        return f"{seconds / length:,.1f} {symbol}"
    if 0 < seconds < 0.1:
        return f"{_significant(seconds * 1e3, 2):g} ms"
    return f"{_significant(seconds, 3):g} s"


def first_names(names: Sequence[str], count: int) -> str:
    """Format the first ``count`` names and the number of remaining ones."""
    shown = ", ".join(names[:count])
    return f"{shown} and {len(names) - count} more" if len(names) > count else shown


def _significant(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")


def slurm_seconds(text: str) -> int | None:
    """Parse D-HH:MM:SS, D-HH:MM, D-HH, HH:MM:SS, MM:SS or MM (sbatch(1), --time); None for anything else."""
    for form in _SLURM_DURATIONS:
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
