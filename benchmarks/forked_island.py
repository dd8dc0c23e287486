"""Many ranks on one machine, for several benchmarks. They are forked, so they share their imports."""

import gc
import json
import os
import tempfile
import threading
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch

from harness.ports import free_port

NODE = 4
"""Ranks that count as one node."""


def on_ranks(size: int, function: Callable[..., Any], *arguments: Any) -> list[Any]:
    """Return the result of a function on each of ``size`` ranks, which have the environment that torchrun would set."""
    context = get_context("fork")
    port = free_port()
    finished = context.Barrier(size)  # a rank that exits would break the others' last collectives

    def run(rank: int) -> None:
        place = {"RANK": rank, "LOCAL_RANK": rank % NODE, "GROUP_RANK": rank // NODE, "WORLD_SIZE": size}
        os.environ.update({name: str(value) for name, value in place.items()})
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
        Path(folder, str(rank)).write_text(json.dumps(function(*arguments)))
        finished.wait()
        os._exit(0)

    torch.set_num_threads(1)
    gc.freeze()  # a collection would copy the shared pages
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(run, nprocs=size, start_method="fork")
        return [json.loads(Path(folder, str(rank)).read_text()) for rank in range(size)]


class BackgroundTime:
    """Sums the CPU time of the Python threads that start from now on, including those that have ended."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clocks: set[int] = set()
        self._ended_s = 0.0
        run = threading.Thread.run

        def timed(thread: threading.Thread) -> None:
            clock = time.pthread_getcpuclockid(threading.get_ident())
            with self._lock:
                self._clocks.add(clock)
            try:
                run(thread)
            finally:
                with self._lock:
                    self._clocks.remove(clock)
                    self._ended_s += time.thread_time()

        threading.Thread.run = timed  # type: ignore[method-assign,assignment]

    def seconds(self) -> float:
        with self._lock:
            return self._ended_s + sum(map(time.clock_gettime, self._clocks))
