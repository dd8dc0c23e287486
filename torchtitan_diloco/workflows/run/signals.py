"""Count stop signals from before a command's imports until it exits.

A KeyboardInterrupt can be lost during the import of an extension module; a counter cannot. This module has no slow
imports.
"""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""Signals that a scheduler sends shortly before ending a job, often to all its processes."""


class StopRequests:
    """Counts the stop signals this process received: one means drain, two mean kill.

    Signals within `MERGED_S` of one another are one request: `timeout` and terminals signal a process and its group. A
    warning means drain and never kill, nor does the SIGTERM that follows it.
    """

    MERGED_S = 1.0

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._warned = False
        self._asked = 0
        self._now = now
        self._last = -float("inf")
        self._interrupts = False

    @property
    def count(self) -> int:
        return max(self._asked, int(self._warned))

    def install(self) -> None:
        for number in WARNINGS:
            signal.signal(number, lambda *_: self.receive(warning=True))
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # nohup ignores SIGHUP on purpose. An ignored SIGINT is only what shells do to background jobs.
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, lambda *_: self.receive())

    def receive(self, warning: bool = False) -> None:
        if warning:
            self._warned = True
        elif self._now() - self._last > self.MERGED_S:
            self._asked += 1
            self._last = self._now()
        if self._interrupts:
            raise KeyboardInterrupt

    def check(self) -> None:
        """Raise KeyboardInterrupt if a stop was requested. Use this before any process has started."""
        if self.count:
            raise KeyboardInterrupt

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Raise KeyboardInterrupt as soon as a stop is requested. Use this around slow work that cleans up after itself."""
        self._interrupts = True
        try:
            self.check()
            yield
        finally:
            self._interrupts = False
        self.check()


@cache
def stop_requests() -> StopRequests:
    """Return the process-wide counter, installing its signal handlers on the first call."""
    requests = StopRequests()
    requests.install()
    return requests


@contextmanager
def interruptible() -> Iterator[None]:
    """Turn SIGTERM, SIGHUP and walltime warnings into KeyboardInterrupt so that cleanup runs.

    A repeat of the same signal is ignored and cannot interrupt the cleanup. Main thread only.
    """

    def interrupt(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    # nohup ignores SIGHUP on purpose.
    numbers = [
        n for n in (signal.SIGTERM, signal.SIGHUP, *WARNINGS) if signal.getsignal(n) is not signal.SIG_IGN
    ]
    before = {number: signal.signal(number, interrupt) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
