"""Transfer payloads over several HTTP connections in chunks, each a short retryable request."""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import xxhash

from torchtitan_diloco.errors import drop_tracebacks
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.sharded import visit_bytes

CHUNK = 4 << 20  # payload bytes per request
SMALLEST_CHUNK = 256 << 10
GROW_AFTER = 16  # chunks without a failure before the size doubles
MAX_GROW_AFTER = 1024
CHUNK_S = 60.0  # timeout for a chunk, however slow the link
CONNECT_S = 10.0

Request = Callable[[int, memoryview], str | None]
"""Fill the memory with the bytes from an offset on, and return their checksum as it was sent. Raises Unreachable.

For a sharded tensor it is pickled, and runs on the gateway that holds the range.
"""


class Unreachable(Exception):
    """Retryable failure: the server or an intermediary did not respond correctly."""


class Chunks:
    """Parallel transfer streams with an adaptive chunk size.

    A failure halves the chunk size and a series of successes doubles it. Each failed increase doubles the length of that
    series, so a link with a fixed limit, such as a proxy's maximum body size, is probed rarely.
    """

    def __init__(self, streams: int, name: str) -> None:
        self._pool = ThreadPoolExecutor(streams, thread_name_prefix=name)
        self._streams = streams
        self._lock = threading.Lock()
        self._closed = False
        self.size = CHUNK
        self._grow_after = GROW_AFTER
        self._streak = 0  # bytes transferred since the last failure or increase
        self._probing = False  # the last increase has not lasted for a whole series yet

    def close(self) -> None:
        self._closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)

    def fetch(self, what: str, into: Upload, request: Request, moved: Callable[[int], None]) -> None:
        """Download the missing ranges. Errors from ``request`` propagate; received ranges are kept.

        Args:
            moved: Called with the number of bytes received. It may raise to cancel the remaining chunks.
        """
        lock = threading.Lock()

        def fetch(start: int, stop: int) -> None:
            # Receive in place; the range counts only once verified.
            visit_bytes(into.data, start, stop, partial(_receive, what, request))
            with lock:
                into.add(start, stop)
            moved(stop - start)

        self.each(fetch, into.missing())

    def each(self, act: Callable[[int, int], None], ranges: Iterable[tuple[int, int]]) -> None:
        """Transfer all ranges. Retry failed ones in smaller chunks as long as there is progress."""
        left = deque((start, stop) for start, stop in ranges if start < stop)
        errors: list[Exception] = []
        try:
            while left:
                before = _total(left)
                streams = min(self._streams, len(left) + before // self.size)
                try:
                    futures = [self._pool.submit(self._stream, act, left, errors) for _ in range(streams)]
                except RuntimeError as error:  # another thread has closed the pool
                    raise Unreachable("the connection has been closed") from error
                for future in futures:
                    with suppress(CancelledError):  # ``close`` has cancelled the stream
                        future.result()  # so that none of them writes into what the next attempt reads
                if not errors:
                    continue
                errors.sort(key=lambda error: isinstance(error, Unreachable))
                if not isinstance(errors[0], Unreachable):
                    raise errors[0]
                self._shrink()
                if _total(left) == before:
                    raise errors[0]
                errors.clear()
        finally:
            errors.clear()  # their tracebacks refer to this list, and to the buffer
            with self._lock:
                left.clear()

    def _stream(
        self, act: Callable[[int, int], None], left: deque[tuple[int, int]], errors: list[Exception]
    ) -> None:
        """Transfer chunks from the front of ``left`` until it is empty or any stream has failed."""
        while True:
            with self._lock:
                if errors or not left or self._closed:
                    return
                start, end = left.popleft()
                stop = min(start + self.size, end)
                if stop < end:
                    left.appendleft((stop, end))
            try:
                act(start, stop)
            except Exception as error:  # noqa: BLE001 - raised in ``each``
                with self._lock:
                    left.appendleft((start, stop))
                    errors.append(drop_tracebacks(error) if isinstance(error, Unreachable) else error)
            else:
                self._succeeded(stop - start)

    def _succeeded(self, nbytes: int) -> None:
        with self._lock:
            self._streak += nbytes
            if self._probing and self._streak >= GROW_AFTER * self.size:
                self._probing, self._grow_after = False, GROW_AFTER
            if self.size < CHUNK and self._streak >= self._grow_after * self.size:
                self.size, self._streak, self._probing = min(CHUNK, 2 * self.size), 0, True

    def _shrink(self) -> None:
        with self._lock:
            if self._probing:
                self._grow_after = min(MAX_GROW_AFTER, 2 * self._grow_after)
            self.size, self._streak, self._probing = max(SMALLEST_CHUNK, self.size // 2), 0, False


def _receive(what: str, request: Request, offset: int, memory: memoryview) -> None:
    if request(offset, memory) != xxhash.xxh3_64_hexdigest(memory):
        raise Unreachable(f"{len(memory)} bytes of {what} arrived damaged")


def _total(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(stop - start for start, stop in ranges)
