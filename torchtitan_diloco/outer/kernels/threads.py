"""Spread tiles over the cores. Compiled kernels, torch and xxhash release the GIL, so Python threads suffice."""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import cache
from typing import TypeVar

import torch

from torchtitan_diloco.outer.merge.cost import TILE_THREADS
from torchtitan_diloco.util.runtime import in_background

Item = TypeVar("Item")
Result = TypeVar("Result")

SMALL = 1 << 19
"""Number of values below which starting threads costs more than it saves."""

_STARTING = threading.Lock()


def spread(function: Callable[[Item], Result], items: Sequence[Item], numel: int) -> list[Result]:
    """Return ``function`` of each item, computed on as many threads as torch has. The items cover ``numel`` values.

    Items start in order. After an error no further one starts, and the error is raised when the others have ended.
    """
    threads = min(torch.get_num_threads(), TILE_THREADS)
    if threads == 1 or len(items) < 2 or numel < SMALL:
        return [function(item) for item in items]
    pending, results = deque(enumerate(items)), dict[int, Result]()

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
    """Lets the threads of ``spread`` run one section in the order of their items. Every item must take its turn."""

    def __init__(self) -> None:
        self._next, self._changed = 0, threading.Condition()
        self._is_cancelled = False

    @contextmanager
    def take(self, number: int) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: self._next == number or self._is_cancelled)
        yield
        with self._changed:
            self._next += 1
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
    with _STARTING:
        torch.get_num_threads()  # a thread's first call applies the default, and would undo the limit
        torch.set_num_threads(1)
        in_background(torch.set_num_threads, default, name="torch-threads").result()
