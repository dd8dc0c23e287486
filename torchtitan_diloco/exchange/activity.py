"""What an island tells its peers, so that they can train on while it is stalled instead of waiting for a timeout."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Literal

from torchtitan_diloco.outer.outage import STUCK_S, ActivityReport, Outage
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.runtime import time

Task = Literal["step", "send", "apply", "validation"]

TIMED_TASKS = 3
"""A task's usual duration is the median of this many."""
MARGIN = 1.25
"""A task that takes up to this many times as long as usual counts as progress."""
FIRST_S: dict[Task, float] = {"step": 60.0, "send": 60.0, "apply": 60.0, "validation": 600.0}
"""Takes the place of the usual duration before there is one. The first step compiles the model."""
LONG_STALL_S = 30.0
"""After a stall of this length, the island gives its peers new time to end theirs. See ``is_hung``."""


class Activity:
    """Tells a slow island from a stalled one: a task counts as progress for as long as it usually takes.

    The gateway's training thread updates it, and the transport's threads call ``report``. It outlasts a membership.

    Attributes:
        outage: The latest that this island has seen or learned of.
        interval: The island's inner steps per sync interval.
        excluded_at: When it first woke from a hang that its peers had not waited for, unless its work has been merged since.
    """

    def __init__(self) -> None:
        self._durations: dict[Task, UsualDuration] = defaultdict(partial(UsualDuration, TIMED_TASKS))
        self._busy_until = time.monotonic()
        self._steady_since = time.monotonic()
        self._has_stalled = False
        self._is_late = False
        self.outage = Outage()
        self.interval = 0
        self.excluded_at: float | None = None

    def enter(self, *, is_late: bool) -> None:
        """Record a join. Islands that start together wait for each other's first step, but not for a late one's."""
        self._is_late = is_late
        self._has_stalled = False
        self._busy_until = time.monotonic() + (0.0 if is_late else FIRST_S["step"])

    @contextmanager
    def during(self, task: Task) -> Iterator[None]:
        usual = self._durations[task]
        first_s = 0.0 if task == "step" and self._is_late else FIRST_S[task]
        self.mark(MARGIN * usual.seconds or first_s)
        began = time.monotonic()
        yield
        usual.add(time.monotonic() - began)
        self.mark()

    def mark(self, busy_s: float = 0.0) -> None:
        """Record that the training loop is alive, and expects to be busy for ``busy_s`` seconds."""
        self._has_stalled |= self.idle_s >= STUCK_S
        if self.idle_s >= LONG_STALL_S:
            self._steady_since = time.monotonic()
        self._busy_until = time.monotonic() + busy_s

    def take_stall(self) -> bool:
        """Return whether the island has stalled since the last call."""
        has_stalled = self._has_stalled
        self._has_stalled = False
        return has_stalled

    @property
    def idle_s(self) -> float:
        """Seconds since the training loop was last making progress."""
        return max(0.0, time.monotonic() - self._busy_until)

    @property
    def step_s(self) -> float:
        """The usual duration of an inner step, or 0 before the first."""
        return self._durations["step"].seconds

    def suspend_outage(self) -> Outage:
        """Forget the outage, and return it."""
        outage = self.outage
        self.outage = Outage()
        return outage

    def note_exclusion(self) -> float:
        """Record that peers have left the island out for a hang. Return the seconds since ``excluded_at``."""
        if self.excluded_at is None:
            self.excluded_at = time.monotonic()
        return time.monotonic() - self.excluded_at

    def report(self) -> ActivityReport:
        idle_s = self.idle_s
        steady_s = 0.0 if idle_s >= LONG_STALL_S else time.monotonic() - self._steady_since
        return ActivityReport(idle_s, self.interval * self.step_s, steady_s, self.outage)
