"""Take a training step's small file writes off its thread, since a parallel file system can be slow to answer them.

The process still makes all of its writes through ``util.files`` in their order. One that is not deferred first waits for
those that are.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue

from torchtitan_diloco.util.runtime import end_training, start_thread


class _Writer:
    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)  # a data loader's worker has no writing thread

    def _reset(self) -> None:
        self._queue: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._changed = threading.Condition()
        self._queued = 0
        self._written = 0
        self._thread: threading.Thread | None = None
        self._deferring: int | None = None  # the id of the thread within ``deferring``

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Within the context, ``write`` returns at once on this thread."""
        self._thread = self._thread or start_thread("write-behind", self._work, on_failure=end_training)
        self._deferring = threading.get_ident()
        try:
            yield
        finally:
            self._deferring = None

    def write(self, action: Callable[[], object]) -> None:
        """Run ``action`` after all earlier ones. It has to handle its OSErrors itself."""
        if self._deferring == threading.get_ident():
            self._queued += 1
            self._queue.put(action)
        else:
            self.flush()
            action()

    def flush(self) -> None:
        """Wait for the writes that have been deferred so far."""
        queued = self._queued
        if self._written < queued and threading.current_thread() is not self._thread:
            with self._changed:
                self._changed.wait_for(lambda: self._written >= queued)

    def _work(self) -> None:
        while True:
            action = self._queue.get()
            try:
                action()
            except Exception as error:  # noqa: BLE001 - the later writes, which report it, must still happen
                end_training(error)
            with self._changed:
                self._written += 1
                self._changed.notify_all()


_writer = _Writer()
deferring = _writer.deferring
write = _writer.write
flush = _writer.flush
