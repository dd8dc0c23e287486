"""Small durable writes, kept in order and off the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor


class WriteQueue:
    """Runs writes immediately, or in a thread while ``deferred`` is set.

    Whoever defers must await ``flushed`` before revealing a change. After a deferred write fails, no later one runs.
    """

    def __init__(self) -> None:
        self.deferred = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="hub-journal")
        self._last: Future[None] | None = None

    def submit(self, write: Callable[[], None]) -> None:
        previous = self._last

        def run() -> None:
            if previous is not None:
                previous.result()
            write()

        if self.deferred:
            self._last = self._thread.submit(run)
        else:
            run()

    @property
    def is_busy(self) -> bool:
        return self._last is not None and not self._last.done()

    def wait(self) -> None:
        """Block until the submitted writes are durable. Raises the error of a failed one."""
        if self._last is not None:
            self._last.result()

    async def flushed(self) -> None:
        """Like ``wait``, for the event loop."""
        if self._last is None or self._last.done():
            self.wait()
        else:
            await asyncio.shield(asyncio.wrap_future(self._last))

    def close(self) -> None:
        self._thread.shutdown()
