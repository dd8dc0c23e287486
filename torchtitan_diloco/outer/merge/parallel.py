"""Merge several tensors at once, within a memory limit.

Matrix products and sums round differently with the number of threads that share them. Each tensor therefore gets one thread,
and the result is the same on a machine's one core as on all of them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from typing import TypeVar

import torch

from torchtitan_diloco.outer.kernels.threads import pool_of

T = TypeVar("T")


def run_in_order(jobs: Iterable[tuple[int, Callable[[], T]]], memory: int) -> Iterator[T]:
    """Run (bytes needed, function) pairs on as many threads as torch has, and yield the results in order.

    The jobs whose results have not been consumed need at most ``memory`` together. A larger job runs alone.
    """
    threads = torch.get_num_threads()
    if threads == 1:
        yield from (job() for _, job in jobs)
        return
    pool = pool_of("merge", threads)
    pending: deque[tuple[int, Future[T]]] = deque()
    try:
        for nbytes, job in jobs:
            while pending and nbytes + sum(held for held, _ in pending) > memory:
                yield pending.popleft()[1].result()
            pending.append((nbytes, pool.submit(job)))
        while pending:
            yield pending.popleft()[1].result()
    finally:  # after an error, the caller may reuse the buffers that the remaining jobs read
        wait([future for _, future in pending if not future.cancel()])
