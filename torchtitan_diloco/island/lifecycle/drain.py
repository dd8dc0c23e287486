"""Drain requests: signals and the walltime set a flag that the training loop checks between inner steps.

Keep imports light: ``train.py`` installs the signal handlers before it loads torch.
"""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import FrameType
from typing import Any, Literal

from torchtitan_diloco.util.process import die_with_parent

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
"""The island's activity when a drain is requested: the `phase` field of the `drain` event."""
UnmergedPhase = Literal["unmerged", "never merged", "all_rejected", "missing_source"]
"""Takes the place of the phase if the island leaves because its work is not merged, or would not fit the run."""


class DrainFlag:
    """Set by SIGTERM, SIGINT, SIGUSR1 or SIGUSR2 of this process, by ``request``, or when it is ``due``.

    The first request wins. Nothing here takes a lock: a second signal may interrupt the handler of the first.
    """

    SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)

    def __init__(self) -> None:
        self.due: Callable[[bool], str] = lambda exchange: ""
        """Returns the reason to drain now, or "". The argument is whether to allow time for an exchange."""
        self.doing: Phase | Callable[[], Phase] = "start-up"
        self.asked = 0
        """Number of ``is_set`` calls, which serves as the training loop's heartbeat."""
        self.batch_scale = 1
        """The stage's factor on the batch, by which the time between those calls grows."""
        self.reason = ""
        self.phase: Phase | UnmergedPhase | None = None
        """This rank's phase when the drain was requested."""
        self.is_planned = False
        """Whether a signal or the walltime has requested the drain."""
        self.failure: Exception | None = None
        """The error of a thread without which training cannot continue, or even drain."""

    def install(self) -> "DrainFlag":
        """Install the signal handlers. Main thread only."""
        for number in self.SIGNALS:
            signal.signal(number, self._on_signal)
        _installed[:] = [self]
        return self

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.request(signal.Signals(number).name, is_planned=True)

    def request(self, reason: str, phase: UnmergedPhase | None = None, *, is_planned: bool = False) -> None:
        if not self.reason:
            self.is_planned = is_planned
            self.phase = phase or (self.doing if isinstance(self.doing, str) else self.doing())
            self.reason = reason  # set last: readers expect the phase to be set already

    def is_set(self, *, exchange: bool = False) -> bool:
        """Return whether to drain; with ``exchange``, also if an exchange starting now would not finish in time."""
        self.asked += 1
        if not self.reason and (why := self.due(exchange)):
            self.request(why, is_planned=True)
        return bool(self.reason)

    def raise_failure(self) -> None:
        """Raise ``failure``, if there is one."""
        if self.failure is not None:
            raise self.failure

    @contextmanager
    def during(self, phase: Phase | Callable[[], Phase]) -> Iterator[None]:
        """Set the phase within the context. A callable ``phase`` runs in signal handlers and must not lock."""
        before, self.doing = self.doing, phase
        try:
            yield
        finally:
            self.doing = before

    def watch[**P, T](self, call: Callable[P, T], phase: Phase) -> Callable[P, T]:
        """Wrap a callable so that the given phase is set while it runs."""

        @wraps(call)
        def watched(*arguments: P.args, **named: P.kwargs) -> T:
            with self.during(phase):
                return call(*arguments, **named)

        return watched


_early: list[DrainFlag] = []
_installed: list[DrainFlag] = []


def listen() -> None:
    """Install signal handlers before the trainer exists. The trainer gets the flag from ``drain_flag``."""
    _early.append(DrainFlag().install())


def drain_flag() -> DrainFlag:
    """Return the flag installed by ``listen``, or a new one."""
    return (_early.pop() if _early else DrainFlag()).install()


def is_draining() -> bool:
    """Return whether this process was asked to drain. Unlike ``DrainFlag.is_set``, any thread may call it."""
    return any(flag.reason for flag in _installed)


def outlast_signals(loader: Any) -> None:
    """Make a data loader's worker processes, if any, survive drain signals and exit with the trainer.

    torchrun and batch systems signal the whole process group. PyTorch raises an error in the trainer when a signal kills a
    worker, which would interrupt the drain checkpoint.
    """
    if hasattr(loader, "worker_init_fn"):
        loader.worker_init_fn = _outlast_signals


def _outlast_signals(worker: int) -> None:
    for number in DrainFlag.SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    die_with_parent()
