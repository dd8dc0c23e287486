"""Read the rollbacks that are requested in a run folder. ``checkpoint.rollbacks`` writes them."""

import json
import os
import re
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.observe.run_news import read_news
from torchtitan_diloco.observe.summary.island_log import IslandLog
from torchtitan_diloco.outer.rollback import Rollback, rollbacks_of, since, united

FOLDER = "rollbacks"
DESCRIPTION = "outer.json"


def run_folder_of(island: Path) -> Path:
    """Return the folder whose requests an island follows. A dump folder of another name may lie beside other runs."""
    return island.parent if re.fullmatch(r"island-\d+", island.name) else island


def requested_generation(run: Path) -> int:
    """Return the generation of the newest request, or 0."""
    try:
        return max((int(name) for name in os.listdir(run / FOLDER) if name.isdecimal()), default=0)
    except OSError:
        return 0


def requested_rollbacks(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks that are requested in a run folder, or at another site as far as its islands have heard."""
    own = _of_newest_request(run)
    heard = united(*(read_news(island).rollbacks for island in (run, *run.glob("island-*"))))
    return (*own, *since(heard, own[-1].generation if own else 0))


def _of_newest_request(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks of the newest request; none if it is damaged, which an island reports when it joins."""
    try:
        path = run / FOLDER / str(requested_generation(run)) / DESCRIPTION
        return rollbacks_of(json.loads(path.read_bytes())["outer"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return ()


def has_pending_request(island: Path) -> bool:
    """Return whether the island in this folder has yet to follow a request in its run folder."""
    if not (requested := requested_generation(run_folder_of(island))):
        return False
    number = island.name.removeprefix("island-")
    log = IslandLog(island, int(number) if number.isdecimal() else 0)
    with suppress(FileNotFoundError):
        log.update()
    return max(log.summary.rollbacks, default=0) < requested
