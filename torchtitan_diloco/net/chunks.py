"""Transfer payloads over several HTTP connections in chunks, each a short retryable request."""

import threading
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from typing import Any

import torch
import xxhash

from torchtitan_diloco.errors import drop_tracebacks
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.sharded import ShardedTensor, Span, memory_of, spans_of
from torchtitan_diloco.util.phases import timed

CHUNK = 4 << 20  # payload bytes per request
SMALLEST_CHUNK = 256 << 10
GROW_AFTER = 16  # chunks without a failure before the size doubles
MAX_GROW_AFTER = 1024
SLOW_S = 2.0  # for a chunk; with several gateways, a slower one makes the next ones smaller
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

    Each gateway transfers its own part of a sharded tensor, with as many streams of its own, and reports each chunk to
    rank 0. Its connections are then busy until the part is through, and TCP's slow start happens only once. Both ends see
    progress only in whole chunks, so on a slow link those shrink until all gateways together have no more under way than one.

    Args:
        in_turn: Whether the gateways transfer their parts one after another, instead of all at once.
    """

    def __init__(self, streams: int, name: str, *, in_turn: bool = False) -> None:
        self._pool = ThreadPoolExecutor(streams, thread_name_prefix=name)
        self._streams = streams
        self._name = name
        self._in_turn = in_turn
        self._lock = threading.Lock()
        self._closed = False
        self.size = CHUNK
        self._size_if_slow = CHUNK
        self._has_begun = False
        self._grow_after = GROW_AFTER
        self._streak = 0  # bytes transferred since the last failure or increase
        self._probing = False  # the last increase has not lasted for a whole series yet

    def __reduce__(self) -> tuple[Any, ...]:
        """Unpickle as another gateway's own streams."""
        return _of_gateway, (self._streams, self._name)

    def close(self) -> None:
        self._closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)

    def send(
        self,
        data: torch.Tensor,
        ranges: Iterable[tuple[int, int]],
        request: Callable[[int, memoryview], None],
        moved: Callable[[int], None],
        pace: TokenBucket,
    ) -> None:
        """Upload byte ranges at the ``pace``. ``request`` sends the memory for an offset. Otherwise as ``fetch``."""
        delays = [pace.reserve] if pace.is_limited else []
        self._transfer(data, ranges, request, lambda start, stop: moved(stop - start), *delays)

    def fetch(self, what: str, into: Upload, request: Request, moved: Callable[[int], None]) -> None:
        """Download the missing ranges. Errors from ``request`` propagate; received ranges are kept.

        Args:
            moved: Called with the number of bytes received. It may raise to cancel the remaining chunks.
        """
        lock = threading.Lock()

        def add(start: int, stop: int) -> None:
            with lock:
                into.add(start, stop)
            moved(stop - start)

        # Receive in place; a range counts only once verified.
        self._transfer(into.data, into.missing(), partial(_receive, what, request), add)

    def _transfer(
        self,
        tensor: torch.Tensor,
        ranges: Iterable[tuple[int, int]],
        request: Callable[[int, memoryview], None],
        done: Callable[[int, int], None],
        *delays: Callable[[int], float],
    ) -> None:
        """Have each gateway run ``_transfer_part``, and return when none of them uses the tensor any more."""
        spans = sorted(spans_of(tensor, ranges))
        if not isinstance(tensor, ShardedTensor):
            self._transfer_part(tensor, spans, request, 1, done, *delays)
            return

        def done_unless_closed(start: int, stop: int) -> None:
            done(start, stop)
            if self._closed:  # the other gateways' streams stay open
                raise Unreachable("the connection has been closed")

        of_rank: dict[int, list[Span]] = {}
        for span in spans:
            of_rank.setdefault(span.rank, []).append(span)
        gateways = 1 if self._in_turn else len(tensor.part_sizes)
        calls = {
            rank: (Chunks._transfer_part, self, tensor, own, request, gateways)
            for rank, own in of_rank.items()
        }
        for together in [{rank: call} for rank, call in calls.items()] if self._in_turn else [calls]:
            tensor.ranks.run_with_callbacks(together, done_unless_closed, *delays)

    @timed("wire")
    def _transfer_part(
        self,
        part: torch.Tensor,
        spans: Sequence[Span],
        request: Callable[[int, memoryview], None],
        gateways: int,
        done: Callable[[int, int], None],
        delay: Callable[[int], float] | None = None,
    ) -> None:
        """Transfer ``spans`` of this gateway's part, as one of ``gateways``. ``delay`` returns the wait before a chunk."""
        self._size_if_slow = max(SMALLEST_CHUNK, CHUNK // gateways)
        if delay and not self._has_begun:  # a stream cannot be stopped while it waits for its turn
            self.size = min(self.size, self._size_if_slow)

        def act(start: int, stop: int) -> None:
            if delay:
                time.sleep(delay(stop - start))
            span = spans[bisect_right(spans, start, key=lambda span: span.stop)]
            request(start, memory_of(part)[span.place(start, stop)])
            done(start, stop)

        self.each(act, [(span.start, span.stop) for span in spans])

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
                # The first chunk shows early whether the link is slow, and its stream then keeps reporting progress.
                size = self.size if self._has_begun else min(self.size, self._size_if_slow)
                self._has_begun = True
                stop = min(start + size, end)
                if stop < end:
                    left.appendleft((stop, end))
            began = time.monotonic()
            try:
                act(start, stop)
            except Exception as error:  # noqa: BLE001 - raised in ``each``
                with self._lock:
                    left.appendleft((start, stop))
                    errors.append(drop_tracebacks(error) if isinstance(error, Unreachable) else error)
            else:
                self._succeeded(stop - start, time.monotonic() - began)

    def _succeeded(self, nbytes: int, seconds: float) -> None:
        with self._lock:
            self._streak += nbytes
            if self._probing and self._streak >= GROW_AFTER * self.size:
                self._probing, self._grow_after = False, GROW_AFTER
            if seconds > SLOW_S and self.size >= self._size_if_slow:
                self.size = min(self.size, max(self._size_if_slow, int(nbytes * SLOW_S / seconds)))
            elif self.size < CHUNK and self._streak >= self._grow_after * self.size:
                self.size, self._streak, self._probing = min(CHUNK, 2 * self.size), 0, True

    def _shrink(self) -> None:
        with self._lock:
            if self._probing:
                self._grow_after = min(MAX_GROW_AFTER, 2 * self._grow_after)
            self.size, self._streak, self._probing = max(SMALLEST_CHUNK, self.size // 2), 0, False


@cache
def _of_gateway(streams: int, name: str) -> Chunks:
    return Chunks(streams, name)


def _receive(what: str, request: Request, offset: int, memory: memoryview) -> None:
    if request(offset, memory) != xxhash.xxh3_64_hexdigest(memory):
        raise Unreachable(f"{len(memory)} bytes of {what} arrived damaged")


def _total(ranges: Iterable[tuple[int, int]]) -> int:
    return sum(stop - start for start, stop in ranges)
