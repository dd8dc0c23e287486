"""Logging setup and filters."""

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

REPEAT_GAP_S = 10.0
"""A warning counts as a repeat if its last occurrence is at most this old."""
REMIND_S = 600.0
"""Interval at which a warning that keeps repeating is logged again."""


def log_to_stderr() -> None:
    """Configure logging for a standalone server."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    hush_clients()


def hush_clients() -> None:
    """Suppress httpx's per-request INFO messages."""
    for noisy in ("httpx", "httpcore"):
        logging.getLogger(noisy).setLevel(logging.WARNING)


@contextmanager
def without_message(text: str, logger_name: str = "") -> Iterator[None]:
    """Drop a logger's messages that contain ``text``: a TorchTitan warning that does not apply here."""

    def keep(record: logging.LogRecord) -> bool:
        return text not in str(record.msg)

    logging.getLogger(logger_name).addFilter(keep)
    try:
        yield
    finally:
        logging.getLogger(logger_name).removeFilter(keep)


@dataclass(slots=True)
class _Series:
    logged_at: float
    seen_at: float
    omitted: int = 0


class RepeatFilter(logging.Filter):
    """Keeps a lasting fault, such as a full disk, from filling a log with one warning.

    It omits the repeats of warnings and errors, and adds their number to the next one that it lets through.
    """

    def __init__(self) -> None:
        super().__init__()
        self._series: dict[tuple[str, ...], _Series] = {}
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING or record.exc_info:
            return True
        # The text of an OSError names a temporary file, which is another at each attempt.
        causes = (each.strerror or each if isinstance(each, OSError) else each for each in record.args or ())
        key = (str(record.msg), *map(str, causes))
        now = record.created
        with self._lock:
            series = self._series.get(key)
            if series and 0 <= now - series.seen_at <= REPEAT_GAP_S and now - series.logged_at < REMIND_S:
                series.seen_at = now
                series.omitted += 1
                return False
            self._series = {
                known: each for known, each in self._series.items() if now - each.seen_at <= REPEAT_GAP_S
            }
            self._series[key] = _Series(now, now)
        if series and series.omitted:
            record.msg = f"{record.msg} ({series.omitted} repeats were omitted)"
        return True


@contextmanager
def without_repeats() -> Iterator[None]:
    """Filter the root logger's handlers within this context."""
    filters = {handler: RepeatFilter() for handler in logging.getLogger().handlers}
    for handler, each in filters.items():
        handler.addFilter(each)
    try:
        yield
    finally:
        for handler, each in filters.items():
            handler.removeFilter(each)
