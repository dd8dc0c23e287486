"""Keep a Lighthouse's marks in a file, so that its restart forgets neither where a model is nor that a run has ended."""

import logging
import re
import time
from collections.abc import Iterable
from pathlib import Path

import httpx

from torchtitan_diloco.errors import os_reason
from torchtitan_diloco.net.http.client import direct_client
from torchtitan_diloco.net.marks import TIMEOUT_S, parse, spell
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

KEEP_EVERY_S = 2.0
BYTES_PER_S = 100_000
"""The most of the status page that is read on average. The page only grows, by about 90 kB a day for each island."""
_AGE = re.compile(rb": seen ([\d.]+)")


class MarkKeeper:
    """Owns the file in a run's ``folder``, which has one replica id a line. A disk error never stops the Lighthouse."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = RunPaths(folder).lighthouse_marks
        self._kept: list[str] = []
        self._is_written = True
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
        """Add the marks among some replica ids, which come oldest first, to those of the earlier calls."""
        marks = _compact(" ".join([*self._kept, *replicas]))
        if marks == self._kept and self._is_written:
            return
        self._kept = marks
        self._is_written = False
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(self._path, [f"{line}\n".encode() for line in marks])
        except OSError as error:
            if not self._has_warned:
                why = os_reason(error)
                logger.warning("cannot write %s (%s), so a restart will forget the run", self._path, why)
            self._has_warned = True
        else:
            self._is_written = True


class NewReplicas:
    """Reads the latest heartbeats at a Lighthouse of this machine, at a cost per hour that the run's age does not raise.

    TorchFT lists every id that it has ever seen. So only the recent ones are decoded, and a long page is read less often.

    Attributes:
        pause_s: The time to wait before the next `read`.
    """

    def __init__(self, address: str) -> None:
        self.pause_s = KEEP_EVERY_S
        self._url = f"{address}/status"
        self._read_at = -float("inf")

    def read(self) -> list[str]:
        """Return the ids that have sent a heartbeat since the last call, oldest first. Some may repeat."""
        began = time.monotonic()
        try:
            with direct_client(timeout=TIMEOUT_S) as client:
                page = client.get(self._url).raise_for_status().content
        except httpx.HTTPError:
            return []  # the next call covers this one's time too
        oldest_s = time.monotonic() - self._read_at
        self._read_at = began
        self.pause_s = max(KEEP_EVERY_S, len(page) / BYTES_PER_S)
        recent = [found for found in _AGE.finditer(page) if float(found[1]) <= oldest_s]
        recent.sort(key=lambda found: -float(found[1]))
        ends = (found.start() for found in recent)
        return [page[page.rfind(b" ", 0, end) + 1 : end].decode(errors="replace") for end in ends]


def _compact(text: str) -> list[str]:
    """Return one replica id for each run, because every id counts as a silent replica after a restart."""
    return [spell(name, marks) for name, marks in parse(text).items()]
