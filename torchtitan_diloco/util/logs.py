"""Logging setup and filters."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager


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
