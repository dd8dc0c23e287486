"""Read times and scalars from the device without waiting for the work that was queued after them.

The host launches a step's kernels long before the device has run them, and whatever it does in that lead is free. Each
wait for the whole stream gives the lead up, so that the device idles until the next step is launched.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.util.runtime import time

IDLE_S = 0.5
"""A stall that lasts this long on the host is measured at once, because the device has little or nothing left to do."""


class Stopwatch:
    """Times spans of the training thread by the training stream's clock, or on a CPU by ``now``.

    On an accelerator, a span lasts from the end of the kernels launched before it to the end of those launched within it.
    It thus includes the time in which the device idles, and leaves out host work that the device's backlog hides.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._start: Any = None
        self._spans: deque[tuple[Any, Any]] = deque()  # the events of those that the device has yet to finish

    def start(self) -> float:
        """Begin a span, in place of any that is open. Return the host's time."""
        if torch.accelerator.is_available():
            self._start = _timed_event()
        return self._now()

    def stop(self, began: float, wait: bool = False) -> list[float]:
        """End the span. Return the seconds of those that have ended since the last call.

        On an accelerator, they include this span only if the caller asks to ``wait`` for it.
        """
        if not torch.accelerator.is_available():
            return [self._now() - began]
        ended = []
        while self._spans and self._spans[0][1].query():
            ended.append(self._spans.popleft())
        if self._start is not None:
            self._spans.append((self._start, _timed_event()))
            self._start = None
        while wait and self._spans:
            self._spans[0][1].synchronize()
            ended.append(self._spans.popleft())
        return [start.elapsed_time(end) / 1000 for start, end in ended]

    def stall_since(self, began: float) -> float:
        """Like ``stop``, for a total. On an accelerator, a short stall is part of a later call's result."""
        is_long = self._now() - began > IDLE_S
        return sum(self.stop(began, wait=is_long and self._start is not None and self._start.query()))


def _timed_event() -> Any:
    event = torch.Event(enable_timing=True)
    event.record(torch.accelerator.current_stream())
    return event


class Readback:
    """A scalar on its way to the host. ``float`` waits only for the kernels that were launched before it."""

    def __init__(self, scalar: torch.Tensor) -> None:
        self._value = scalar
        self._copied = None
        if not scalar.is_cpu:
            self._value = torch.empty((), dtype=scalar.dtype, device="cpu", pin_memory=True)
            self._value.copy_(scalar, non_blocking=True)
            self._copied = torch.Event()
            self._copied.record(torch.accelerator.current_stream())

    def __float__(self) -> float:
        if self._copied is not None:
            self._copied.synchronize()
        return float(self._value)
