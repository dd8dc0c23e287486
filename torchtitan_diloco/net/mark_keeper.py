"""Keep a Lighthouse's marks in a file, so that its restart forgets neither where a model is nor that a run has ended."""

import logging
from collections.abc import Iterable
from pathlib import Path

from torchtitan_diloco.durable import write_whole
from torchtitan_diloco.errors import os_reason
from torchtitan_diloco.net.run_marks import parse, spell

logger = logging.getLogger(__name__)

FILE = "lighthouse.marks"
KEEP_EVERY_S = 2.0


class MarkKeeper:
    """Owns the file in a run's ``folder``, which has one replica id a line. A disk error never stops the Lighthouse."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = folder / FILE
        self._kept: list[str] = []
        self._has_warned = False

    def load(self) -> list[str]:
        """Return the replica ids that a restarted Lighthouse must be sent."""
        try:
            self._kept = _compact(self._path.read_text(errors="replace"))
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("cannot read %s: %s", self._path, os_reason(error))
        return self._kept

    def keep(self, replicas: Iterable[str]) -> None:
        """Store the marks among the Lighthouse's replica ids, which come oldest first."""
        marks = _compact(" ".join(replicas))
        if marks == self._kept:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(self._path, [f"{line}\n".encode() for line in marks])
        except OSError as error:
            if not self._has_warned:
                why = os_reason(error)
                logger.warning("cannot write %s (%s), so a restart will forget the run", self._path, why)
            self._has_warned = True
        else:
            self._kept = marks


def _compact(text: str) -> list[str]:
    """Return one replica id for each run, because every id counts as a silent replica after a restart."""
    return [spell(name, marks) for name, marks in parse(text).items()]
