"""Decide what becomes of an island's weights, deltas in flight and data when it joins, resumes or heals.

``plan_entry`` is a pure function, and all ranks call it with the same facts. ``ranks.Entry`` carries the plan out.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of, since
from torchtitan_diloco.outer.outage import STUCK_S
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.assignment import DataMove, Sharing
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.util.runtime import time

LAG_S = 5.0
"""Longest delay that repeated steps may cause other islands, in a run that waits for every result."""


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
        has_current_result = flight.has_landed and flight.fragment not in self.changed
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
        if flight.is_overdue or flight.is_empty:  # the steps of a whole outage are at stake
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


class Situation(Enum):
    """How the island's history relates to the run's."""

    FOUNDING = auto()
    """The run has committed no slot yet. One island supplies the initial weights, and the others load them."""
    RESUMING = auto()
    """The island joins with the anchors that the run still has."""
    CATCHING_UP = auto()
    """The island has missed slots, but at least one fragment keeps its progress."""
    REPLACED = auto()
    """The run is ahead, and every fragment restarts from the run's anchor."""
    FORKED = auto()
    """The histories conflict, or are too far apart to compare. The run's wins, and ``histories`` may store the island's."""
    ROLLED_BACK = auto()
    """The run has a rollback that the island has yet to follow."""
    FINISHED = auto()
    """The island has completed the run, and nothing changes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IslandFacts:
    """What the island has before it enters.

    Attributes:
        step: Its last inner step.
        next_slot: The slot that it would send next.
        flights: Its pending syncs. After a restart, these are the ones that landed during the stop.
        rollbacks: The rollbacks that it has followed.
    """

    step: int
    next_slot: int
    clock: SlotClock
    sharing: Sharing
    flights: Sequence[PendingSync] = ()
    rollbacks: tuple[Rollback, ...] = ()


class RunFacts(NamedTuple):
    """What the run has: the transport's answer, and the difference between the run's outer state and the island's."""

    joined: Joined
    change: StateChange


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewind:
    """How far rollbacks take the island back.

    Attributes:
        missed: The rollbacks to follow, oldest first.
        target: The earliest run progress to which one of them returns.
        kept_step: The last of the island's own steps that survives.
        discards_steps: Whether the island has trained past that step.
    """

    missed: Sequence[Rollback]
    target: int
    kept_step: int
    discards_steps: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryPlan:
    """What all ranks do to enter the run. The defaults change nothing.

    A decoupled island has no pending syncs. It replaces every fragment, and then adds the deltas of its checkpoint that
    ``methods.decoupled.unmerged.fates`` keeps.

    Attributes:
        step, next_slot: The inner step to continue from, and the slot to send next.
        replaced: Fragments that restart from the run's anchors, and lose their unmerged progress.
        rebased: Fragments whose new anchor is the result of their pending sync. They keep the steps since its snapshot.
            The weights of all other fragments stay as they are.
        kept_flights: Pending syncs whose results are still to be applied.
        dropped_flights: Pending syncs that no longer wait for a result. If the fragment's weights stay, its next delta
            carries their progress.
        data: Which samples the island reads next.
        recounts_tokens: Whether a token budget takes the run's count of merged tokens now.
        rewind: Set if the situation is ``ROLLED_BACK``.
    """

    situation: Situation
    step: int
    next_slot: int
    replaced: Sequence[int] = ()
    rebased: Sequence[int] = ()
    kept_flights: Sequence[PendingSync] = ()
    dropped_flights: Sequence[PendingSync] = ()
    data: DataMove = DataMove.CONTINUE
    recounts_tokens: bool = False
    rewind: Rewind | None = None

    @property
    def changed(self) -> list[int]:
        """The fragments that load an anchor, in the order in which all ranks load them."""
        return sorted((*self.replaced, *self.rebased))


def plan_entry(island: IslandFacts, run: RunFacts | None) -> EntryPlan:
    """Decide how the island enters. ``run`` is None if it has completed the run, and no rollback has reopened it."""
    if run is None:
        return EntryPlan(situation=Situation.FINISHED, step=island.step, next_slot=island.next_slot)
    joined, change = run
    situation = _situation(island, run)

    kept: list[PendingSync] = []
    dropped: list[PendingSync] = []
    for flight in island.flights:
        if change.keeps(flight, joined):
            kept.append(flight)
        else:
            dropped.append(flight)

    run_step = island.clock.amended(change.amendments).own_step(joined.step)
    has_landed = any(flight.has_landed for flight in island.flights)
    return EntryPlan(
        situation=situation,
        # The island's own step describes its weights only as long as every fragment keeps its progress.
        step=run_step if change.replaced else island.step,
        # A joining island with a diverged history may be past slots that the run has yet to attempt.
        next_slot=change.slot if joined.new_member else max(island.next_slot, change.slot),
        replaced=change.replaced,
        rebased=change.late,
        kept_flights=kept,
        dropped_flights=dropped,
        data=_data_move(island, run, keeps_flights=bool(kept)),
        # Results that landed before a restart count at their usual step, as they would without the restart.
        recounts_tokens=bool(change.changed) or not has_landed,
        rewind=_rewind(island, change.rollbacks) if situation is Situation.ROLLED_BACK else None,
    )


def _situation(island: IslandFacts, run: RunFacts) -> Situation:
    joined, change = run
    # A history that a rollback discards has diverged too, so the rollback comes first.
    if change.rollbacks != island.rollbacks:
        return Situation.ROLLED_BACK
    if change.diverged:
        return Situation.FORKED
    if joined.new_member:
        if not change.has_commits:
            return Situation.FOUNDING
        if not change.has_new_anchors:
            return Situation.RESUMING
    return Situation.REPLACED if _replaces_all(island, change) else Situation.CATCHING_UP


def _replaces_all(island: IslandFacts, change: StateChange) -> bool:
    return len(change.replaced) == island.clock.fragments


def _data_move(island: IslandFacts, run: RunFacts, *, keeps_flights: bool) -> DataMove:
    """Read the uncommitted samples again if their progress is gone, but not if a fragment would merge them twice."""
    joined, change = run
    replaces_all = _replaces_all(island, change)
    if island.sharing is Sharing.LEASES:
        if replaces_all:
            return DataMove.REREAD
        # The fragments that keep their progress have trained on the leases of an abandoned history.
        return DataMove.GIVE_UP if change.diverged else DataMove.CONTINUE

    # A kept sync may still merge its samples, even if every fragment is replaced.
    keeps_progress = keeps_flights or not replaces_all
    if island.sharing is Sharing.PERMANENT_SHARDS and keeps_progress and not change.diverged:
        if not joined.new_member:
            return DataMove.SKIP_COMMITTED
        # Without a hub's receipts, a joining island that loses a fragment reads the samples again although the other
        # fragments merge them twice. The audit could not otherwise tell what a later fork abandons.
        is_auditable = joined.receipts is not None or not change.replaced
        if change.changed and is_auditable:
            return DataMove.RESUME_PAST_COMMITTED
    return DataMove.REREAD if change.changed else DataMove.CONTINUE


def _rewind(island: IslandFacts, rollbacks: tuple[Rollback, ...]) -> Rewind:
    generation = island.rollbacks[-1].generation if island.rollbacks else 0
    # If the lists differ without a later generation, the run's latest rollback is the one to follow.
    missed = since(rollbacks, generation) or rollbacks[-1:]
    target = min(rollback.step for rollback in missed)
    kept_step = min(island.step, island.clock.own_step(target))
    return Rewind(missed=missed, target=target, kept_step=kept_step, discards_steps=kept_step < island.step)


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
    def target(step: int, others: int, step_s: float, *, is_repeatable: bool) -> int:
        """Return the step of the ``others`` if they would wait too long for this island, and otherwise ``step``."""
        lag_s = LAG_S if is_repeatable else STUCK_S
        return others if others > step and (others - step) * step_s > lag_s else step
