"""Read many files in parallel, and keep each one's result so that a pass over terabytes resumes."""

import json
import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.files import Lines

logger = logging.getLogger(__name__)

KEPT_S = 7 * 86400
"""An older result belongs to an abandoned pass, and says little about the file today."""
_THREADS = 8
_HANDOVERS = 512
_NAMED = 20  # files in one error


class FileProgress:
    """The results of an unfinished pass, one JSON line per file, in the first of ``places`` that can be written."""

    def __init__(self, places: Sequence[Path] = ()) -> None:
        self._places = places

    def map[Item](
        self, check: Callable[[Item], Any], items: Sequence[Item], files_of: Callable[[Item], Sequence[Path]]
    ) -> list[Any]:
        """Return ``check`` of each item, which is not called again while the item's files are unchanged.

        The result of an item without files is not kept.

        Raises:
            UserError: With one line for each item whose check raised one. The others are still checked and kept.
        """
        known = self._read()
        if known:
            logger.info("resuming: %d file(s) were read by an earlier attempt", len(known))

        def result_of(item: Item) -> Any:
            key = _version(files_of(item))
            if key in known:
                return known[key]
            try:
                result = check(item)
            except UserError as error:
                return error
            if lines is not None and key:
                lines.write(json.dumps([key, time.time(), result]) + "\n")
            return result

        with ExitStack() as stack:
            lines = self._open(stack)
            # Unlike an executor's, these threads do not delay an interrupt until they have read their files.
            pool = stack.enter_context(ThreadPool(min(_THREADS, len(items) or 1, 2 * (os.cpu_count() or 1))))
            # Handing over a small file costs more than reading it.
            results = list(pool.imap(result_of, items, chunksize=1 + len(items) // _HANDOVERS))
        if errors := [result for result in results if isinstance(result, UserError)]:
            more = [f"and {len(errors) - _NAMED} more files"] if errors[_NAMED:] else []
            raise type(errors[0])("\n".join([*map(str, errors[:_NAMED]), *more]))
        return results

    def finish(self) -> None:
        """Forget the results, so that the next pass reads every file."""
        for place in self._places:
            with suppress(OSError):
                place.unlink()

    def _read(self) -> dict[str, Any]:
        known = {}
        for place in self._places:
            # Opening it for writing skips another user's file, which `finish` could not remove.
            with suppress(OSError), open(place, "r+b") as file:
                for line in file:
                    with suppress(ValueError, TypeError):  # a kill may have cut the line off
                        key, written, result = json.loads(line)
                        if time.time() - written < KEPT_S:
                            known[key] = result
        return known

    def _open(self, stack: ExitStack) -> Lines | None:
        for place in self._places:
            with suppress(OSError):
                place.parent.mkdir(parents=True, exist_ok=True)
                return stack.enter_context(Lines(place))
        return None


def _version(files: Sequence[Path]) -> str:
    """Identify the files as they are now; "" if one is missing. A copy can keep a file's mtime, but not its ctime."""
    try:
        stats = [(file.name, file.stat()) for file in files]
    except OSError:
        return ""
    return " ".join(f"{name}:{s.st_ino}:{s.st_size}:{s.st_ctime_ns}" for name, s in stats)
