"""Raise an alert while an island's next checkpoint would barely fit on its disk."""

import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.disk_space import little_space
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import DELETED, UNFINISHED
from torchtitan_diloco.util.runtime import report_only, start_thread

CHECK_S = 120.0


class DiskWatch:
    """Watches the file system of the checkpoint ``folder``, and that of the event log.

    Args:
        quotas: Yields the bytes left under each quota on a folder.
    """

    def __init__(self, trace: Trace, folder: Path, quotas: Callable[[Path], Iterable[float]]) -> None:
        self._trace, self._folder, self._quotas = trace, folder, quotas
        self._raised = False

    def check(self) -> None:
        with suppress(OSError):  # a folder was renamed meanwhile, or the file system is away
            message = self._shortage()
            if bool(message) != self._raised:
                self._raised = bool(message)
                self._trace.alert("disk", message)

    def _shortage(self) -> str:
        assert self._trace.folder is not None
        if self._folder.is_dir():
            needed = next((marker.nbytes for _, marker in complete_checkpoints(self._folder)), 0)
            passing = (*self._folder.glob(f"{UNFINISHED}*/*"), *self._folder.glob(f"{DELETED}*/*"))
            # The save in progress, and the checkpoint that it replaces, occupy the space that is asked for.
            free = self._free(self._folder) + sum(path.stat().st_size for path in passing)
            if message := little_space(self._folder, free, needed, "checkpoint.folder"):
                return message
        return little_space(self._trace.folder, self._free(self._trace.folder), 0, "job.dump_folder")

    def _free(self, folder: Path) -> float:
        return min([shutil.disk_usage(folder).free, *self._quotas(folder.resolve())])

    @contextmanager
    def running(self) -> Iterator[None]:
        """Check in a thread, because a parallel file system can take minutes to answer. Only rank 0 does."""
        over = threading.Event()

        def keep_checking() -> None:
            self.check()
            while not over.wait(CHECK_S):
                self.check()

        if self._trace.folder is not None:
            start_thread("disk-watch", keep_checking, on_failure=report_only)
        try:
            yield
        finally:
            over.set()
