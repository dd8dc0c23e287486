"""Work out what a join or heal has changed, and at which step the island continues."""

import math
import time
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.lineage import have_diverged
from torchtitan_diloco.outer.rollback import Rollback, generation_of
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.pending import PendingSync

LAG_S = 5.0
"""Longest delay that repeated steps may cause other islands; a dead island costs the same."""


class StateChange(NamedTuple):
    """The effect of a join or heal on the outer state.

    Attributes:
        changed: Fragments that restart from their anchors.
        late: Changed fragments whose anchor is the result of a slot that this island sent, and which keep their later steps.
        diverged: Whether the new history has diverged from the previous one.
        slot: The next slot to attempt.
        amendments: The run's adopted setting changes.
        rollbacks: All of the run's rollbacks.
        counted: Slots whose outcomes the island missed, and which merged its delta.
    """

    changed: list[int]
    late: list[int]
    diverged: bool
    slot: int
    amendments: tuple[Amendment, ...]
    rollbacks: tuple[Rollback, ...] = ()
    counted: tuple[int, ...] = ()

    @property
    def replaced(self) -> list[int]:
        """The changed fragments whose local progress is lost."""
        return [index for index in self.changed if index not in self.late]

    def keeps(self, flight: PendingSync, joined: Joined) -> bool:
        """Return whether a pending sync is still to be applied."""
        is_open = flight.slot >= self.slot and not joined.new_member
        return is_open or (flight.landed and flight.fragment not in self.changed)


def find_change(
    outer: OuterState,
    before: Mapping[str, Any],
    sent: Mapping[int, PendingSync],
    restart_all: bool,
    counted: Collection[int] = (),
) -> StateChange:
    """Compare the outer state with its description ``before`` the join or heal. See ``StateChange.counted``."""
    known = [(f["digest"], f["lineage"]) for f in before["fragments"]]
    rolled_back = outer.generation != generation_of(before)
    restart_all |= rolled_back
    changed = [i for i, s in enumerate(outer.states) if restart_all or (s.digest, s.lineage) != known[i]]
    diverged = rolled_back or have_diverged(before, outer.describe())

    def is_late(flight: PendingSync) -> bool:
        if diverged or outer.states[flight.fragment].version != flight.version + 1:
            return False
        if flight.overdue:
            return True
        # If the delta was left out, the island has fallen behind. It gives up the few later steps too, and catches up.
        return flight.sent is not None and flight.slot in counted and not restart_all

    late = [i for i in changed if i in sent and is_late(sent[i])]
    return StateChange(changed, late, diverged, outer.slot, outer.amendments, outer.rollbacks, tuple(counted))


class CatchUp:
    """Lets an island that joined while the others were training skip to their step.

    A healed island always skips: its first step is slow, and the lag would otherwise delay every slot. An island whose
    checkpoint is current repeats its lost steps, unless that delays the others by more than ``LAG_S``.
    """

    def __init__(self, late: bool = False, healed: bool = False) -> None:
        self.late = late
        self.stepped = -math.inf if healed else None
        """Monotonic time of the last step."""

    def step_time(self) -> float | None:
        """Call after each step. Returns its duration once, when the island has to decide whether to skip."""
        if not self.late:
            return None
        before = self.stepped
        self.stepped = time.monotonic()
        self.late = before is None  # the step time is known after the second step
        return None if before is None else self.stepped - before

    @staticmethod
    def target(step: int, others: int, step_s: float) -> int:
        return others if others > step and (others - step) * step_s > LAG_S else step
