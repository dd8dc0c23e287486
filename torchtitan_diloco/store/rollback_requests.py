"""The rollbacks that an island has to follow: those requested in its run folder, and those heard of at the Lighthouse.

``store.rollbacks`` writes the requests.
"""

import json
import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.outer.history.rollback import Rollback, rollbacks_of, since, united
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, StepPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)


class News(msgspec.Struct, frozen=True):
    """What an island has heard of a history that it does not hold. Commands and later jobs read it.

    Attributes:
        rollbacks: The ``Rollback.brief`` of each rollback that the island had yet to follow, oldest first.
        has_missed_end: Whether the run has ended at another site, with a later model than this island's.
    """

    rollbacks: tuple[Rollback, ...] = ()
    has_missed_end: bool = False


def read_news(island_folder: Path | None) -> News:
    if island_folder is not None:
        with suppress(OSError, ValueError):
            return msgspec.json.decode(IslandPaths(island_folder).heard.read_bytes(), type=News)
    return News()


def store_news(island_folder: Path | None, news: News) -> None:
    """Replace the file. A failure is only logged, since the Lighthouse tells the next job again."""
    if island_folder is None or news == read_news(island_folder):
        return
    try:
        write_whole(IslandPaths(island_folder).heard, [msgspec.json.encode(news)])
    except OSError as error:
        logger.warning("%s", unwritable(IslandPaths(island_folder).heard, error))


def requested_generation(run: Path) -> int:
    """Return the generation of the newest request, or 0."""
    try:
        return max((int(name) for name in os.listdir(RunPaths(run).rollbacks) if name.isdecimal()), default=0)
    except OSError:
        return 0


def requested_rollbacks(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks that are requested in a run folder, or at another site as far as its islands have heard."""
    own = _of_newest_request(run)
    islands = (run, *RunPaths(run).island_folders().values())
    heard = united(*(read_news(island).rollbacks for island in islands))
    return (*own, *since(heard, own[-1].generation if own else 0))


def _of_newest_request(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks of the newest request; none if it is damaged, which an island reports when it joins."""
    try:
        path = StepPaths(RunPaths(run).rollbacks / str(requested_generation(run))).description
        return rollbacks_of(json.loads(path.read_bytes())["outer"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return ()
