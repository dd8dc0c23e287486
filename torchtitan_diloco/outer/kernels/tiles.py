"""Process long tensors in cache-sized tiles, so that a sequence of operations reads memory once.

Tiles can be spread over the cores. Compiled kernels, torch and xxhash release the GIL, so Python threads suffice.
"""

import os
import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import cache
from itertools import accumulate
from typing import Protocol

import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.merge.cost import TILE_THREADS
from torchtitan_diloco.util.runtime import in_background

PIECE = 1 << 18
"""Elements per tile and thread: small enough for the cache, large enough to amortize call overhead.

1 MB of float32. Merging and stepping 50 million values took 14 to 22 % longer with half of it, as long with twice as many (2
cores with 1 MB of second-level cache each, 32 MB of third).
"""

Job = tuple[slice, Callable[[], None]]
"""A range of a tensor, and the function that computes its values on any thread."""


MIN_SPREAD_VALUES = 1 << 19
"""Number of values below which starting threads costs more than it saves."""

_STARTING = threading.Lock()
_cores = 1
_in_pool = threading.local()


def use_cores(cores: int) -> None:
    """Spread tiles over this many threads even if torch has fewer, as it has under torchrun."""
    global _cores
    _cores = cores


def thread_count() -> int:
    """Return the threads over which the calling thread may spread its work. That is one within a pool."""
    return 1 if vars(_in_pool) else max(torch.get_num_threads(), _cores)


def pieces(numel: int) -> list[slice]:
    """Split ``numel`` values into tiles. The last may be shorter."""
    return [slice(start, min(start + PIECE, numel)) for start in range(0, numel, PIECE)]


class LazyTiles(Iterator[slice]):
    """Consecutive tiles that are computed on demand: one by one through iteration, or on all threads."""

    def __init__(self, jobs: Iterable[Job]) -> None:
        self._jobs = deque(jobs)

    def __next__(self) -> slice:
        if not self._jobs:
            raise StopIteration
        here, fill = self._jobs.popleft()
        fill()
        return here

    def take(self, offset: int = 0) -> list[Job]:
        """Hand over the tiles that have not been computed, with ``offset`` added to their ranges."""
        jobs, self._jobs = self._jobs, deque()
        return [(slice(here.start + offset, here.stop + offset), fill) for here, fill in jobs]

    def finish(self) -> None:
        """Compute the remaining tiles on all threads."""
        jobs = self.take()
        spread(lambda job: job[1](), jobs, sum(here.stop - here.start for here, _ in jobs))


def regrouped(jobs: Iterable[Job], numel: int) -> list[tuple[slice, list[Callable[[], None]]]]:
    """Cover ``numel`` values with tiles, each with the functions that compute it. Short jobs share a tile.

    The values before the first job are complete.
    """
    tiles: list[tuple[slice, list[Callable[[], None]]]] = []
    for here, fill in jobs:
        if tiles and here.stop - tiles[-1][0].start <= PIECE:
            tiles[-1] = slice(tiles[-1][0].start, here.stop), [*tiles[-1][1], fill]
        else:
            tiles.append((here, [fill]))
    done = tiles[0][0].start if tiles else numel
    return [*((here, []) for here in pieces(done)), *tiles]


class Values(Protocol):
    """A flat sequence of ``numel`` stored or computed numbers. Read in tiles, computed ones pass through memory once.

    Attributes:
        spare: An optional ``[numel]`` buffer that the reader may overwrite, including with the values themselves.
    """

    @property
    def numel(self) -> int: ...

    @property
    def spare(self) -> torch.Tensor | None: ...

    def read(self, here: slice, out: torch.Tensor) -> None:
        """Write the values at ``here`` to ``out``, of that length. Threads may read different tiles at once."""


class Concatenated:
    """A zero-copy concatenation of 1-D tensors of any dtype."""

    spare: torch.Tensor | None = None

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors
        self._starts = list(accumulate((t.numel() for t in tensors), initial=0))
        self.numel = self._starts.pop()

    def parts(self, here: slice) -> Iterator[tuple[slice, torch.Tensor]]:
        """Return the values at ``here`` as tensor views, with their ranges relative to the start of ``here``."""
        i, done = bisect_right(self._starts, here.start) - 1, here.start
        while done < here.stop:
            start, tensor = self._starts[i], self._tensors[i]
            stop = min(here.stop, start + tensor.numel())
            yield slice(done - here.start, stop - here.start), tensor[done - start : stop - start]
            i, done = i + 1, stop

    def read(self, here: slice, out: torch.Tensor) -> None:
        for place, values in self.parts(here):
            if values.data_ptr() != out[place].data_ptr():
                out[place].copy_(values)


class Flat(Concatenated):
    """A 1-D tensor that the reader may overwrite."""

    def __init__(self, tensor: torch.Tensor) -> None:
        super().__init__([tensor])
        self.spare = tensor


def whole(values: Values) -> torch.Tensor:
    """Materialize the values in their spare buffer, or else in a new float32 tensor."""
    out = buffer_pool.empty(values.numel) if values.spare is None else values.spare
    each_piece(lambda here: values.read(here, out[here]), values.numel)
    return out


def each_piece[Result](function: Callable[[slice], Result], numel: int) -> list[Result]:
    """Return ``function`` of each tile of ``numel`` values, computed as by ``spread``."""
    return spread(function, pieces(numel), numel)


def spread[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item], numel: int
) -> list[Result]:
    """Return ``function`` of each item, computed on ``thread_count`` threads. The items cover ``numel`` values.

    Items start in order. After an error no further one starts, and the error is raised when the others have ended.
    """
    threads = min(thread_count(), TILE_THREADS)
    if threads == 1 or len(items) < 2 or numel < MIN_SPREAD_VALUES:
        return [function(item) for item in items]
    pending = deque(enumerate(items))
    results = dict[int, Result]()

    @torch.no_grad()
    def work() -> None:
        try:
            while True:
                try:
                    i, item = pending.popleft()
                except IndexError:
                    return
                results[i] = function(item)
        finally:
            pending.clear()

    workers = [pool_of("tile", threads).submit(work) for _ in range(min(threads, len(items)))]
    try:
        wait(workers)
    finally:  # after KeyboardInterrupt, the caller may reuse the buffers that the workers write
        pending.clear()
        wait(workers)
    for worker in workers:
        worker.result()
    return [results[i] for i in range(len(items))]


class Turns:
    """Lets the threads of ``spread`` run one section in the order of their tiles. Every tile must take its turn."""

    def __init__(self) -> None:
        self._next = 0
        self._changed = threading.Condition()
        self._is_cancelled = False

    @contextmanager
    def take(self, first: int, count: int) -> Iterator[None]:
        """Wait for the tiles before that of ``count`` values from ``first`` on."""
        with self._changed:
            self._changed.wait_for(lambda: self._next >= first or self._is_cancelled)
        yield
        with self._changed:
            self._next += count
            self._changed.notify_all()

    def cancel(self) -> None:
        """Wait no longer, because an item has failed."""
        with self._changed:
            self._is_cancelled = True
            self._changed.notify_all()


def pool_of(name: str, threads: int) -> ThreadPoolExecutor:
    """Return this process's pool of that name and size. In each of its threads, torch uses that thread alone."""
    return _pool(os.getpid(), name, threads)  # threads do not survive a fork


@cache
def _pool(pid: int, name: str, threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, name, _use_one_thread, (torch.get_num_threads(),))


def _use_one_thread(default: int) -> None:
    """Limit torch to the calling thread. That also changes the default of new threads, which another thread restores."""
    _in_pool.is_member = True
    with _STARTING:
        torch.get_num_threads()  # a thread's first call applies the default, and would undo the limit
        torch.set_num_threads(1)
        in_background(torch.set_num_threads, default, name="torch-threads").result()


def int32(value: int, device: torch.device) -> torch.Tensor:
    """Return a 0-D tensor, which avoids the allocation that a Python number causes in every operation.

    Use it for int32 operands only; other dtypes would convert it on every call.
    """
    return torch.tensor(value, dtype=torch.int32, device=device)


def float32(value: float, device: torch.device) -> torch.Tensor:
    """Like ``int32``, for float32 operands."""
    return torch.tensor(value, dtype=torch.float32, device=device)
