"""Work out where the run is while a slower island trains (``semi_sync.keep_pace``).

All islands count the steps of the fastest. A slower one advances by its *stride* with each step, which is the ratio of the
two step times. That needs no common clock, and tolerates late reports. The island cannot drift ahead, because it waits
for the results that are due, nor behind, because it never stays below the step that the fastest has reported.
"""

from collections import deque

import torch

from torchtitan_diloco.outer.pace import IDLE_STRIDES, LATE_STEPS, stride
from torchtitan_diloco.semi_sync.gateway_calls import GatewayCalls
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.util.durations import usual_s
from torchtitan_diloco.util.runtime import time

TIMED_STEPS = 3
"""The step time is the median of this many, so that one slow step does not change it."""


class PaceKeeper:
    """Every rank's training thread has one. The gateway's times count, so all ranks take the same decisions.

    Attributes:
        stride: The run's steps per step of this island. It is 1 on the fastest, and while a step time is unknown.
    """

    def __init__(self, calls: GatewayCalls[Session]) -> None:
        self._calls = calls
        self._times: deque[float] = deque(maxlen=TIMED_STEPS)
        self._began = 0.0
        self._has_stepped = False
        self._fastest_step = 0
        self._fraction = 0.0  # of a step, by which the run is past the island's step number
        self._idled = 0  # steps of the run since a step of this island last fitted between its slots
        self.stride = 1.0

    def begin_step(self) -> None:
        self._began = time.monotonic()

    def end_step(self, step: int, limit: int) -> int:
        """Return the step that the run has reached during the island's ``step``, skipping no further than ``limit``."""
        # Without this wait, a step after a send would seem to take only its kernel launches.
        if torch.accelerator.is_available():
            torch.accelerator.current_stream().synchronize()
        if self._has_stepped:  # the first step compiles the model
            # An island that idles takes few steps, so each of them decides.
            self._times.extend([time.monotonic() - self._began] * (TIMED_STEPS if self._idled else 1))
        self._has_stepped = True
        self._update()
        position = max(step - 1 + self._fraction + self.stride, self._fastest_step)
        reached, self._fraction = divmod(max(step, min(position, limit)), 1)
        return int(reached)

    def would_delay(self, step: int, due: int) -> bool:
        """Return whether the step after ``step`` would keep faster islands waiting for a slot that is ``due``."""
        return self.stride > 1 and step + self._fraction + self.stride > due + LATE_STEPS

    def end_wait(self) -> None:
        """Note that the island has waited for a result. The fastest island may have left meanwhile."""
        self._fraction = 0.0
        self._update()

    def may_idle(self, steps: int, interval: int) -> bool:
        """Return whether the island keeps waiting for a gap that fits its step, after waiting for ``steps`` of the run.

        Only a step shows whether the island is still that slow. The limit doubles with each, so a passing fault costs little.
        """
        return steps <= interval + min(self._idled, IDLE_STRIDES * self.stride)

    def count_idle(self, steps: int, *, fits: bool) -> None:
        """Record the wait before the island's next step, and whether that step ``fits`` before its next slot."""
        self._idled = 0 if fits else self._idled + max(0, steps)

    def _update(self) -> None:
        self.stride, self._fastest_step = self._calls.ask(self._compare)

    def _compare(self, session: Session) -> tuple[float, int]:
        """Report the island's step time. Return its stride, and the step of the island that it follows or else 0."""
        if len(self._times) < 2 or session.transport is None:
            return 1.0, 0
        step_s = usual_s(self._times)
        fastest = session.transport.fastest_peer(step_s)
        if fastest is None or (ratio := stride(step_s, fastest.step_s)) == 1:
            return 1.0, 0
        return ratio, fastest.step
