"""What goes to a log, and what does not."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager


def log_to_stderr() -> None:
    """As a server of its own does, which nobody else has set up."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    hush_clients()


def hush_clients() -> None:
    """httpx tells of every request at level INFO: some a second, for weeks."""
    for noisy in ("httpx", "httpcore"):
        logging.getLogger(noisy).setLevel(logging.WARNING)


@contextmanager
def without_message(text: str) -> Iterator[None]:
    """Drop the root logger's messages that contain ``text``: a TorchTitan warning that does not apply here."""

    def keep(record: logging.LogRecord) -> bool:
        return text not in str(record.msg)

    logging.getLogger().addFilter(keep)
    try:
        yield
    finally:
        logging.getLogger().removeFilter(keep)
