"""Time the phases of a sync on each gateway, for the ``round`` events and for PyTorch's profiler."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Literal, get_args

from torchtitan_diloco.util.runtime import time

Phase = Literal["download", "gather", "encode", "relay", "wire", "merge", "hash", "scatter", "upload"]
PHASES: tuple[Phase, ...] = get_args(Phase)
"""In the order of a sync. ``docs/architecture.md`` says what each one covers."""

Times = dict[int, dict[Phase, float]]
"""Seconds by rank and phase."""

DIGITS = 5  # of the seconds in an event

clock: Callable[[], float] = time.monotonic
"""A benchmark may replace it, to count CPU time instead."""

_lock = threading.Lock()
_own: dict[Phase, float] = {}
_of_others: Times = {}
_thread = threading.local()  # its ``counted_s`` sums the phases that the thread has finished


@contextmanager
def timed(phase: Phase) -> Iterator[None]:
    """Add the time in this context to a phase, less that of the phases within it. It also works as a decorator."""
    from torch.profiler import record_function  # slow: the commands that only read events do not import torch

    counted_before = getattr(_thread, "counted_s", 0.0)
    began = clock()
    try:
        with record_function(f"diloco::{phase}"):
            yield
    finally:
        elapsed_s = clock() - began
        nested_s = getattr(_thread, "counted_s", 0.0) - counted_before
        _thread.counted_s = counted_before + elapsed_s
        with _lock:
            _own[phase] = _own.get(phase, 0.0) + elapsed_s - nested_s


def take(rank: int | None) -> Times:
    """Return the times that this process has collected, and start anew. Its own count for ``rank``, or not at all."""
    with _lock:
        times = dict(_of_others)
        if rank is not None:
            times[rank] = dict(_own)
        _of_others.clear()
        _own.clear()
    return times


def collect(times: Times) -> None:
    """Add what another rank has taken."""
    with _lock:
        for rank, phases in times.items():
            known = _of_others.setdefault(rank, {})
            for phase, seconds in phases.items():
                known[phase] = known.get(phase, 0.0) + seconds


def by_gateway(times: Times, gateways: Sequence[int]) -> dict[Phase, list[float]]:
    """Return the ``phase_s`` of a ``round`` event: for each phase that took any time, the seconds of these ranks."""
    table = {
        phase: [round(times.get(rank, {}).get(phase, 0.0), DIGITS) for rank in gateways] for phase in PHASES
    }
    return {phase: seconds for phase, seconds in table.items() if any(seconds)}


def critical_path(phase_s: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Return how long each phase of a ``round`` event has held up the sync.

    That is the time of the slowest gateway, except for the hash, in which the gateways take turns.
    """
    return {phase: sum(seconds) if phase == "hash" else max(seconds) for phase, seconds in phase_s.items()}
