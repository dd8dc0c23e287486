"""What an island has heard from the Lighthouse of a history that it does not hold. Commands and later jobs read it."""

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.outer.rollback import Rollback

logger = logging.getLogger(__name__)

FILE = "heard.json"


class News(msgspec.Struct, frozen=True):
    """The content of ``FILE``.

    Attributes:
        rollbacks: The ``Rollback.brief`` of each rollback that the island had yet to follow, oldest first.
        has_missed_end: Whether the run has ended at another site, with a later model than this island's.
    """

    rollbacks: tuple[Rollback, ...] = ()
    has_missed_end: bool = False


def read_news(island_folder: Path | None) -> News:
    if island_folder is not None:
        with suppress(OSError, ValueError):
            return msgspec.json.decode((island_folder / FILE).read_bytes(), type=News)
    return News()


def store_news(island_folder: Path | None, news: News) -> None:
    """Replace the file. A failure is only logged, since the Lighthouse tells the next job again."""
    if island_folder is None or news == read_news(island_folder):
        return
    try:
        write_whole(island_folder / FILE, [msgspec.json.encode(news)])
    except OSError as error:
        logger.warning("%s", unwritable(island_folder / FILE, error))
