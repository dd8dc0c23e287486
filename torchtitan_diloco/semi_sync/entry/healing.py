"""Work out what a join or heal has changed, and at which step the island continues."""

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.util.runtime import time

LAG_S = 5.0
"""Longest delay that repeated steps may cause other islands; a dead island costs the same."""


class StateChange(NamedTuple):
    """The effect of a join or heal on the outer state.

    Attributes:
        changed: Fragments that load their anchors: those with a new one, or all if the island restarts all of them.
        late: Changed fragments whose anchor is the result of a slot that this island sent, and which keep their later steps.
        diverged: Whether the new history has diverged from the previous one.
        slot: The next slot to attempt.
        amendments: The run's adopted setting changes.
        rollbacks: All of the run's rollbacks.
        counted: Slots whose outcomes the island missed, and which merged its delta.
        has_commits: Whether the run has committed any slot.
        has_new_anchors: Whether any of the run's anchors differs from the one that the island had.
    """

    changed: list[int]
    late: list[int]
    diverged: bool
    slot: int
    amendments: tuple[Amendment, ...]
    rollbacks: tuple[Rollback, ...] = ()
    counted: tuple[int, ...] = ()
    has_commits: bool = True
    has_new_anchors: bool = True

    @property
    def replaced(self) -> list[int]:
        """The changed fragments whose local progress is lost."""
        return [index for index in self.changed if index not in self.late]

    def keeps(self, flight: PendingSync, joined: Joined) -> bool:
        """Return whether a pending sync is still to be applied."""
        # An offer ends with the membership in which it was made.
        is_open = flight.slot >= self.slot and not joined.new_member
        has_current_result = flight.landed and flight.fragment not in self.changed
        return is_open or has_current_result


def find_change(
    outer: OuterState,
    before: Mapping[str, Any],
    sent: Mapping[int, PendingSync],
    restart_all: bool,
    counted: Collection[int] = (),
) -> StateChange:
    """Compare the outer state with its description ``before`` the join or heal.

    Args:
        sent: The island's unapplied syncs, by fragment.
        restart_all: Whether fragments with an unchanged anchor count as changed too, as they do after a rollback.
        counted: See ``StateChange.counted``.
    """
    known = [(f["digest"], f["lineage"]) for f in before["fragments"]]
    rolled_back = outer.generation != generation_of(before)
    restart_all |= rolled_back
    new = [i for i, state in enumerate(outer.states) if (state.digest, state.lineage) != known[i]]
    changed = list(range(len(known))) if restart_all else new
    diverged = rolled_back or have_diverged(before, outer.describe())

    def is_late(flight: PendingSync) -> bool:
        is_next_version = outer.states[flight.fragment].version == flight.version + 1
        if diverged or not is_next_version:
            return False
        if flight.overdue:  # the steps of a whole outage are at stake
            return True
        # If the delta was left out, the island has fallen behind. It gives up the few later steps too, and catches up.
        return flight.sent is not None and flight.slot in counted and not restart_all

    late = [i for i in changed if i in sent and is_late(sent[i])]
    return StateChange(
        changed=changed,
        late=late,
        diverged=diverged,
        slot=outer.slot,
        amendments=outer.amendments,
        rollbacks=outer.rollbacks,
        counted=tuple(counted),
        has_commits=outer.turn > 0,
        has_new_anchors=bool(new),
    )


class CatchUp:
    """Lets an island that joined while the others were training skip to their step.

    A healed island always skips: its first step is slow, and the lag would otherwise delay every slot. An island whose
    checkpoint is current repeats its lost steps, unless that delays the others by more than ``LAG_S``.

    Every rank's training thread has one. They all ask for the decision after the same step, and the gateway's time counts.
    """

    def __init__(self, late: bool = False, healed: bool = False) -> None:
        self.late = late
        # An infinite step time makes a healed island skip after its first step.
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
        """Return the step of the ``others`` if they would wait too long for this island, and otherwise ``step``."""
        return others if others > step and (others - step) * step_s > LAG_S else step
