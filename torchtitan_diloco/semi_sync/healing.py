"""Bring an island's training state in line with the run after a join, a heal or a non-finite update."""

import logging
import math
from collections.abc import Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NamedTuple

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.lineage import have_diverged
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.pending import PendingSync
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps

if TYPE_CHECKING:
    from torchtitan_diloco.semi_sync.outer_loop import OuterLoop

logger = logging.getLogger(__name__)


class StateChange(NamedTuple):
    """The effect of a join or heal on the outer state.

    Attributes:
        changed: Fragments that restart from their anchors.
        late: Changed fragments whose anchor is the overdue result of a slot that this island sent.
        diverged: Whether the new history has diverged from the previous one.
        slot: The next slot to attempt.
        amendments: The run's adopted setting changes.
    """

    changed: list[int]
    late: list[int]
    diverged: bool
    slot: int
    amendments: tuple[Amendment, ...]


def compare(
    loop: "OuterLoop", outer: OuterState, before: dict[str, Any], sent: Mapping[int, PendingSync]
) -> StateChange:
    """Compare the outer state with its description ``before`` the join or heal. Gateway only.

    All fragments count as changed if the data is redistributed: other islands now read the uncommitted samples.
    """
    now = outer.describe()
    known = [(f["digest"], f["lineage"]) for f in before["fragments"]]
    changed = [i for i, s in enumerate(outer.states) if loop.dealt_anew or (s.digest, s.lineage) != known[i]]
    diverged = have_diverged(before, now)
    late = [
        i
        for i in changed
        if i in sent and sent[i].overdue and outer.states[i].version == sent[i].version + 1 and not diverged
    ]
    return StateChange(changed, late, diverged, outer.slot, outer.amendments)


def adopt(
    loop: "OuterLoop", joined: Joined, change: StateChange, sent: Mapping[int, PendingSync], step: int
) -> int:
    """Update parameters, pending syncs and data on all ranks. Return the step to continue from."""
    changed, late, diverged, slot, _ = change
    outer = loop.outer
    loop.dealt_anew = False
    loop.late, loop.stepped = joined.late, None if changed == late else -math.inf
    loop.taken += bool(changed)
    for i in changed:
        if i in late:
            loop.take_over(sent[i])
        else:
            loop.begin_at_anchor(i)
        if loop.group.is_gateway:
            loop.wire.reset(i)
    kept = lambda flight: (
        (flight.slot >= slot and not joined.anew) or (flight.landed and flight.fragment not in changed)
    )
    for flight in [flight for flight in loop.flights if not kept(flight)]:
        loop.flights.remove(flight)
        if loop.group.is_gateway:
            loop.wire.settle(flight.fragment, flight.slot, committed=False, counted=False)
    if outer is not None:
        outer.storage.release()  # a heal needs more buffers at once than a slot
    # A joining island with a diverged history may be past slots that the run has yet to attempt.
    loop.next_slot = slot if joined.anew else max(loop.next_slot, slot)
    # If no fragment keeps the progress since the last commit, its samples are read again.
    keeps_nothing = len(changed) == len(loop.fragments) and not (late or loop.flights)
    if loop.hand_over or joined.anew or diverged or keeps_nothing:
        loop.data.enter(outer, joined.present, healed=bool(changed))
    else:
        loop.data.catch_up(outer)
    if joined.heals:
        loop.setup.trace.event("heal", **asdict(joined.as_one_heal()))
    if changed == late:
        return step
    run_step = loop.clock.own_step(joined.step)
    if loop.group.is_gateway and step == 0 < run_step:
        logger.warning(
            "run %s is at step %d: this island has no checkpoint, so it loads the run's state and continues from "
            "there; a new run needs another job.name",
            loop.setup.run_id,
            run_step,
        )
    elif loop.group.is_gateway and joined.anew and step != run_step:
        logger.warning(
            "the run is at step %d: this island continues from there, not from step %d of its checkpoint",
            run_step,
            step,
        )
    else:
        log_skipped_steps(loop.setup, step, run_step, "it fell behind and loaded the run's current state")
    return run_step


def reset_non_finite(loop: "OuterLoop") -> None:
    """Reset every fragment and the inner optimizer, since any remaining non-finite value would spread."""
    for flight in loop.flights:
        flight.overdue = None  # snapshot again from the reset weights
    for i in range(len(loop.fragments)):
        loop.begin_at_anchor(i)
    loop.count_lost("non_finite")
    if loop.setup.replica is not None:
        loop.setup.replica.drop_moments()
        loop.rewarm.start()
