"""Dump all thread stacks when a file is touched, for sites where debuggers cannot attach."""

import logging
import os
import sys
import threading
import time
import traceback
from pathlib import Path

from torchtitan_diloco.store.folder import IslandPaths, LogPaths
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

LOOK_S = 2.0


def stacks() -> str:
    """Format every thread's stack, innermost call last. Omit source lines, whose file system may be hung."""
    threads = {thread.ident: thread for thread in threading.enumerate()}
    lines = []
    for ident, frame in sys._current_frames().items():
        lines.append(f"thread {threads[ident].name if ident in threads else ident}:")
        calls = reversed([*traceback.walk_stack(frame)])
        lines += [f"  {f.f_code.co_filename}:{line} {f.f_code.co_qualname}" for f, line in calls]
    return "\n".join(lines) + "\n"


class StackWriter:
    """Poll ``folder`` for a request and append to its ``logs/stacks-rank-<rank>.txt``.

    The request file is kept so that every rank sees it. Requests older than this process are ignored.
    """

    def __init__(self, folder: Path, rank: int, look_s: float = LOOK_S) -> None:
        self._request = IslandPaths(folder).dump_stacks
        self._file = LogPaths(IslandPaths(folder).logs).stacks(rank)
        self._look_s = look_s
        self._seen = self._touched()

    def start(self) -> None:
        start_thread("stacks", self._watch, on_failure=report_only)

    def _watch(self) -> None:
        while True:
            time.sleep(self._look_s)
            try:
                self.look()
            except OSError as error:  # keep polling if the disk is full
                logger.warning("the stacks could not be written: %s", error)

    def look(self) -> bool:
        """Write the stacks if requested since the last poll."""
        touched = self._touched()
        if touched == self._seen:
            return False
        self._seen = touched
        if touched is None:  # it was removed
            return False
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with open(self._file, "a") as file:
            file.write(f"==== {time.strftime('%Y-%m-%d %H:%M:%S')}, process {os.getpid()}\n{stacks()}")
        return True

    def _touched(self) -> int | None:
        try:
            return self._request.stat().st_mtime_ns
        except OSError:
            return None
