"""Detect and classify an island's failures: a full or nearly full disk, a non-finite loss, or a failed thread."""

import re
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from torchtitan_diloco.errors import FULL, causes, refused_by_disk
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.disk_space import little_space
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import DELETED, UNFINISHED
from torchtitan_diloco.util.runtime import (
    ThreadFailure,
    describe_failure,
    failures,
    report_only,
    start_thread,
    watching_threads,
)

NOT_FINITE = re.compile(r"Loss is not finite .* at step (\d+)")
"""TorchTitan 0.3.0, ``trainer.py``."""

DISK_CHECK_S = 120.0
"""Interval between two checks of the free disk space."""


@dataclass(frozen=True, slots=True)
class RecoverableFailure:
    kind: str
    sentence: str


def classify_failure(error: BaseException, folder: Path) -> RecoverableFailure | None:
    """Return a message for a recoverable failure, or None for a possible bug. ``folder`` is the island's folder."""
    refused = refused_by_disk(error)
    if refused is not None and refused.errno in FULL:
        where = refused.filename or f"{folder}"
        setting = "" if refused.filename else "job.dump_folder: "
        return RecoverableFailure(
            "disk",
            f"{setting}cannot write to {where}: the disk is full; free some space there, and this island resumes from its "
            "last checkpoint",
        )
    for cause in causes(error):
        if found := NOT_FINITE.search(str(cause)):
            return RecoverableFailure(
                "loss",
                f"the loss of step {found[1]} is not finite; this island resumes from the others' state or its last "
                "checkpoint; if this recurs, lower optimizer.lr or semi_sync.outer.lr, and have the island's nodes "
                "tested",
            )
    return None


@contextmanager
def threads_watched(drain: DrainFlag, trace: Trace) -> Iterator[None]:
    """Within this context, an essential thread's failure ends training, and that of any other thread raises an alert.

    Failures from before the context count too, because the trainer's constructor starts threads.
    """

    def on_failure(failure: ThreadFailure) -> None:
        error = failure.error
        if failure.is_essential:
            drain.failure = drain.failure or _as_exception(error)
        else:
            trace.alert("thread", f"{describe_failure(error)}; training continues without it; see the log")

    with watching_threads(on_failure):
        for failure in list(failures.values()):
            on_failure(failure)
        yield


def _as_exception(error: BaseException) -> Exception:
    """Wrap an error such as SystemExit, which would end the process without a report."""
    if isinstance(error, Exception):
        return error
    wrapped = RuntimeError(repr(error))
    vars(wrapped).update(vars(error))  # the thread's name
    wrapped.__cause__ = error
    return wrapped


class DiskWatch:
    """Raises an alert while the island's next checkpoint would barely fit on its disk.

    It watches the file system of the checkpoint ``folder``, and that of the event log.

    Args:
        quotas: Yields the bytes left under each quota on a folder.
    """

    def __init__(self, trace: Trace, folder: Path, quotas: Callable[[Path], Iterable[float]]) -> None:
        self._trace = trace
        self._folder = folder
        self._quotas = quotas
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
            while not over.wait(DISK_CHECK_S):
                self.check()

        if self._trace.folder is not None:
            start_thread("disk-watch", keep_checking, on_failure=report_only)
        try:
            yield
        finally:
            over.set()
