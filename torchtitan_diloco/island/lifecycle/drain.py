"""The request to stop early: signals and the clock only leave a note, which the training loop looks at between inner steps.

Imports nothing heavy: ``train.py`` listens to signals before it loads torch.
"""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import FrameType
from typing import Any, Literal, ParamSpec, TypeVar

from torchtitan_diloco.process import die_with_parent

P = ParamSpec("P")
T = TypeVar("T")

Phase = Literal[
    "start-up",
    "membership wait",
    "inner step",
    "snapshot",
    "offer",
    "confirm",
    "apply",
    "validation",
    "checkpoint write",
]
"""What an island may be doing when it is asked to stop; the `phase` of its `drain` event."""


class DrainFlag:
    """Set by SIGTERM, SIGINT, SIGUSR1 or SIGUSR2 of this process, by ``request``, or when it is ``due``.

    What is asked first counts. Nothing here takes a lock: a second signal may interrupt the handler of the first.
    """

    SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)

    def __init__(self) -> None:
        self.due: Callable[[bool], str] = lambda exchange: ""
        """Why it is time to leave; "" while it is not. Told whether an exchange would have to end before."""
        self.doing: Phase | Callable[[], Phase] = "start-up"
        self.asked = 0
        """How often ``is_set`` was: the sign of life of the training loop."""
        self.reason = ""
        self.phase: Phase | None = None
        """What this rank was doing when it was asked to stop."""

    def install(self) -> "DrainFlag":
        """Take over the signals. Main thread only."""
        for number in self.SIGNALS:
            signal.signal(number, self._on_signal)
        return self

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.request(signal.Signals(number).name)

    def request(self, reason: str) -> None:
        if not self.reason:
            self.phase = self.doing if isinstance(self.doing, str) else self.doing()
            self.reason = reason  # last, since whoever sees it reads the phase

    def is_set(self, *, exchange: bool = False) -> bool:
        """exchange: also where an exchange that begins now would not end in time."""
        self.asked += 1
        if not self.reason and (why := self.due(exchange)):
            self.request(why)
        return bool(self.reason)

    @contextmanager
    def during(self, phase: Phase | Callable[[], Phase]) -> Iterator[None]:
        """phase: a function is called by signal handlers, so it must take no lock."""
        before, self.doing = self.doing, phase
        try:
            yield
        finally:
            self.doing = before

    def watch(self, call: Callable[P, T], phase: Phase) -> Callable[P, T]:
        """The same call, which is that phase for as long as it takes."""

        @wraps(call)
        def watched(*arguments: P.args, **named: P.kwargs) -> T:
            with self.during(phase):
                return call(*arguments, **named)

        return watched


_early: list[DrainFlag] = []


def listen() -> None:
    """Take over the signals of this process before there is a trainer; it is told of those that have come by ``heard``."""
    _early.append(DrainFlag().install())


def drain_flag() -> DrainFlag:
    """The flag that has listened since the process began, or a new one; for the trainer."""
    return (_early.pop() if _early else DrainFlag()).install()


def outlast_signals(loader: Any) -> None:
    """Have a data loader's worker processes, if it is of a kind that has any, end with the trainer and not before.

    torchrun and batch systems signal all processes of a group. PyTorch takes a worker that a signal has ended for a failure,
    and raises it in the middle of whatever the trainer does: of the very checkpoint that the signal asks for.
    """
    if hasattr(loader, "worker_init_fn"):
        loader.worker_init_fn = _outlast_signals


def _outlast_signals(worker: int) -> None:
    for number in DrainFlag.SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    die_with_parent()
