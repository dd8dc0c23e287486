"""Serve the spools that a pattern in ``hub.spools`` matches, so that a running hub can gain a site."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import UserError

logger = logging.getLogger(__name__)

SCAN_S = 2.0


def is_pattern(spool: Path) -> bool:
    """Return whether an entry stands for all subfolders of its parent."""
    return spool.name == "*"


class SpoolFolders:
    """Watches the patterns among ``spools``. ``serve`` opens a spool and returns its task, or raises UserError."""

    def __init__(self, spools: Sequence[Path], serve: Callable[[Path], Coroutine[Any, Any, None]]) -> None:
        """Raises UserError if a pattern's parent cannot be created."""
        self._parents, self._serve = [spool.parent for spool in spools if is_pattern(spool)], serve
        self._served = {spool.resolve() for spool in spools}
        self._problems: set[str] = set()
        for parent in self._parents:
            try:
                parent.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise UserError(f"hub.spools: {parent} cannot be created: {error.strerror}") from None

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while self._parents:
                for folder in await asyncio.to_thread(self._new_folders):
                    try:
                        tasks.create_task(self._serve(folder))
                    except UserError as error:
                        self._warn(str(error))
                    else:
                        self._served.add(folder)
                        logger.info("serving the spool %s", folder)
                await asyncio.sleep(SCAN_S)

    def _new_folders(self) -> list[Path]:
        found: set[Path] = set()
        for parent in self._parents:
            try:
                found |= {p.resolve() for p in parent.iterdir() if p.is_dir() and not p.name.startswith(".")}
            except OSError as error:
                self._warn(f"hub.spools: {parent} cannot be read: {error.strerror}")
        return sorted(found - self._served)

    def _warn(self, problem: str) -> None:
        if problem not in self._problems:
            self._problems.add(problem)
            logger.warning("%s", problem)
