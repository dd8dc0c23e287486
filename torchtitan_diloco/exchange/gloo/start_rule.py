"""Decide whether a joining island starts, continues or ends its run, or waits. Nothing here does I/O.

``decide`` is the whole rule, and ``tests/unit/exchange/gloo/test_start_rule.py`` has a table of its cases. It draws on the
islands that are present, on the saved membership (``outer.history.membership``), and on the marks that absent islands have
left at the Lighthouse (``net.marks``). ``starter.Starter`` gathers these facts and carries the decision out.

The rule gives a trained history up only if the user has created the override file, or for a history with more tokens.
It never continues a history that a rollback has discarded, unless the user asks for that and no other is left.
"""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from torchtitan_diloco.net.mark_status import (
    at_place,
    emptied_in,
    finished_islands,
    has_taken_part,
    holders_in,
    islands_without_data,
    latest_marks,
    marks_of_origin,
    standing_end,
)
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.outer.history.lineage import AWAITED, RANDOM, Origin
from torchtitan_diloco.outer.history.membership import SavedMembership, describe_bootstrap, may_bootstrap
from torchtitan_diloco.outer.history.rollback import Rollback, since, unpack

GUIDE = "docs/guides/lighthouse.md#go-on-without-a-site"
REPEAT_GUIDE = "docs/guides/lighthouse.md#start-a-run-or-repeat-it"


class Action(Enum):
    REFUSE = auto()
    """The island's checkpoint belongs to an earlier run of the same name."""
    JOIN = auto()
    """Other islands are training, and have the model."""
    END = auto()
    """Other islands have finished the run and left."""
    FOUND = auto()
    """The island starts a new run alone."""
    BOOTSTRAP = auto()
    """The waiting islands start together, from the longest history among them."""
    RESTART = auto()
    """The island is the run's last member, and continues it."""
    TAKE_OVER = auto()
    """The island continues the run at the user's request, whatever other islands hold."""
    OVERTAKE = auto()
    """The island continues the run without its last member, because it has or will soon have the most tokens."""
    ROLL_BACK = auto()
    """The island repeats a rollback of another site from its own snapshot, and then applies the rule again."""
    WAIT = auto()


class Decision(NamedTuple):
    """An action. ``why`` is the goal of a wait, or else the message for the user."""

    action: Action
    why: str = ""


UNREAD = Decision(Action.WAIT, "the Lighthouse's status page, which says where the run's model is")
REOPEN = Decision(Action.OVERTAKE, "this island reopens the finished run")
LEAD = Decision(Action.OVERTAKE, "this island continues from a rollback that the others have yet to follow")


class Candidate(NamedTuple):
    """An island that waits for the run to start.

    Attributes:
        is_new: Whether its state has no committed slot.
        reach: What it would add to a standing in half of the rest of its job.
    """

    island: int
    standing: int = 0
    is_new: bool = True
    reach: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What a joining island knows.

    Attributes:
        me, origin: The island, and the origin of its state.
        length: The token budget in its file, or else the steps.
        others: The other islands that wait.
        is_running, is_primary: Whether any island is training, and whether those islands hold the newest model.
        saved: The saved membership, merged with those of the present islands.
        awaited: The islands without which the saved membership allows no restart. None if it does not decide, because the
            run has no members yet or a launcher starts all islands together.
        marks: Those of all runs of this name, oldest first. None until they have been read.
        is_replaced: Whether the marks or the present islands show that its run has been repeated under its name.
        missed: The run's rollbacks that no present island has followed, oldest first.
        fallback: The committed tokens of the island's longest checkpoint or milestone that survives them; 0 without one.
        has_target, has_snapshot: Whether that is their target, and whether it has any checkpoint or milestone.
        abandoned_term: The term of the latest takeover that a user has asked for. It has given up all earlier terms.
        founder: The island that starts a new run alone, if there is one.
        found, num_islands, is_overdue: See ``outer.history.membership``.
        is_overridden: Whether the file ``override`` exists.
        may_overtake: ``lighthouse.overtake``, in a run with a token budget.
        together: Whether a launcher starts all islands, so that none has a chain to keep.
    """

    me: Candidate
    origin: Origin = field(default_factory=lambda: Origin(RANDOM))
    length: int = 0
    others: Sequence[Candidate] = ()
    is_running: bool = False
    is_primary: bool = False
    saved: SavedMembership = field(default_factory=SavedMembership)
    awaited: Sequence[int] | None = None
    marks: Sequence[Mark] | None = ()
    is_replaced: bool = False
    missed: Sequence[Rollback] = ()
    fallback: int = 0
    has_target: bool = False
    has_snapshot: bool = False
    abandoned_term: int = 0
    founder: int | None = None
    found: str = "wait_all"
    num_islands: int = 1
    is_overdue: bool = False
    patience_s: float = 0.0
    override: Path | None = None
    is_overridden: bool = False
    may_overtake: bool = False
    together: bool = False

    @property
    def waiting(self) -> list[Candidate]:
        return [self.me, *self.others]

    @property
    def best(self) -> Candidate:
        """The waiting island with the longest history. All of them compute the same one."""
        return max(self.waiting, key=lambda each: (each.standing, -each.island))

    @property
    def is_needed_to_begin(self) -> bool:
        """Whether other sites would wait for this island's chain before they start a new run."""
        is_one_of_all = self.found == "wait_all" and self.me.island < self.num_islands
        is_awaited = is_one_of_all if self.founder is None else self.founder == self.me.island
        return is_awaited and not self.together

    @property
    def lacks_weights(self) -> bool:
        return self.origin.weights == AWAITED


def decide(facts: Facts) -> Decision:
    """Apply the first case that holds."""
    me = facts.me
    if facts.is_replaced:
        return Decision(Action.REFUSE, REPLACED)
    if facts.marks is None:
        return UNREAD
    # A waiting island may not have marked yet that it has come without a model.
    marks = marks_of_origin(facts.marks, facts.origin.began)
    marks += [Mark(each.island) for each in facts.waiting if each.is_new]
    end = standing_end(marks)
    if end and since(facts.missed, end.generation):
        end = None
    has_ended = end is not None and end.length >= facts.length and end.standing >= me.standing
    # An island that only learns of the end trains on no history.
    may_train = facts.is_running or facts.is_overridden or not has_ended
    if facts.missed and may_train and (decision := _after_missed_rollback(facts, marks)):
        return decision
    if facts.is_running:
        return Decision(Action.JOIN) if facts.is_primary else _wait_for_members(facts, end)
    if facts.is_overridden and not facts.lacks_weights:
        why = f"resuming without the other islands, because of {facts.override}"
        return Decision(Action.FOUND if me.is_new else Action.TAKE_OVER, why)

    if end and has_ended:
        if me.is_new and (facts.is_needed_to_begin or has_taken_part(marks, me.island)):
            # If all holders come back empty, nothing is left to lose, and the run starts again. So its chain must go on.
            return Decision(Action.WAIT, _final_model(facts, marks, end))
        if me.island not in finished_islands(marks):  # otherwise it has gone back on purpose
            return Decision(Action.END, _ended(facts, marks, end))
    decision = _begin(facts, marks) if facts.awaited is None else _continue(facts, marks, end)
    if decision.action is Action.WAIT and _leads_rollback(facts, marks):
        return LEAD
    return decision


# ---- a run that is rolled back -------------------------------------------------------------------------------------


def _leads_rollback(facts: Facts, marks: Sequence[Mark]) -> bool:
    """Whether no absent island has followed this island's rollback. Whatever they hold is then discarded."""
    generation = unpack(facts.me.standing)[0]
    latest = latest_marks(marks)
    present = {each.island for each in facts.waiting}
    are_all_known = latest.keys() | present >= {*(facts.awaited or ()), *holders_in(marks)}
    absent = [mark for mark in latest.values() if mark.island not in present]
    is_only_one = bool(absent) and all(mark.generation < generation for mark in absent)
    return is_only_one and are_all_known and facts.best == facts.me and not facts.together


def _after_missed_rollback(facts: Facts, marks: Sequence[Mark]) -> Decision | None:
    """Wait for the rolled-back history, or begin it again if it is lost. Return None if no present island has a history."""
    me = facts.me
    latest = facts.missed[-1]
    what = f"the rollback to step {latest.step}"
    if me.is_new and not facts.is_running and (facts.best.is_new or facts.is_overridden):
        return None
    if facts.is_overridden and not me.is_new:
        why = f"repeating {what} from this island's checkpoints, because of {facts.override}"
        return Decision(Action.ROLL_BACK, why) if facts.has_snapshot else None

    others = [mark for mark in latest_marks(marks).values() if mark.island != me.island]
    remedy = f"if that site is lost for good, see {GUIDE} on creating {facts.override}"
    if followers := [mark.island for mark in others if mark.generation >= latest.generation]:
        goal = f"{_names(facts, followers)}, which has the run's model since {what}"
        return _wait(facts, goal, f"keep both sites' jobs queued; {remedy}")
    closer = [mark.island for mark in others if _most_surviving(mark) > facts.fallback]
    if facts.fallback and (facts.has_target or not closer):
        return Decision(Action.ROLL_BACK, f"the model since {what} is lost, so this island repeats it")
    if closer:
        goal = f"{_names(facts, closer)}, which may be able to repeat {what}, whose model is lost"
        return _wait(facts, goal, f"submit that site too, even if it has finished; {remedy}")
    goal = f"a model from before {what}, since the one after it is lost and all others are discarded"
    remedy = f"to train on from this island's oldest checkpoint anyway, create {facts.override}"
    return _wait(facts, goal, remedy)


def _most_surviving(mark: Mark) -> int:
    """Return a bound on the ``Facts.fallback`` of the island that has made a mark."""
    return unpack(mark.standing)[1] if mark.fallback is None else mark.fallback


# ---- a run without members -----------------------------------------------------------------------------------------


def _begin(facts: Facts, marks: Sequence[Mark]) -> Decision:
    """Start a run, unless an absent island holds it or none of the waiting islands has its initial weights."""
    best = facts.best
    present = {each.island for each in facts.waiting}
    if best.is_new:
        ahead = holders_in(marks)
    else:
        ahead = {island for island, mark in latest_marks(marks).items() if mark.standing > best.standing}
    if absent := sorted(ahead - present):
        holder = f"island {absent[0]}, which holds the run's model{at_place(marks, absent[0])}"
        remedy = f"submit that site too, even if it has finished; to start the run again instead, see {REPEAT_GUIDE}"
        return Decision(Action.WAIT, f"{holder} ({remedy})")
    if facts.lacks_weights and not best.standing:
        return _wait_for_weights(facts)
    founder = next((each for each in facts.waiting if each.island == facts.founder), None)
    are_enough = may_bootstrap(facts.found, facts.num_islands, len(present), facts.is_overdue)
    if founder and best.is_new:
        # Another island may have pretrained weights of which the founder's file says nothing.
        if facts.me == (best if best.standing > founder.standing else founder):
            return Decision(Action.FOUND)
    elif are_enough and (founder or facts.founder is None):  # added sites must not make up for the founder
        return Decision(Action.BOOTSTRAP)
    if _reopens_run(facts, marks) and not facts.together:  # the island has lost its saved membership
        return REOPEN
    if facts.founder is not None and facts.me.is_new:
        goal = f"island {facts.founder} (lighthouse.first_island), or any island that is training"
        return Decision(Action.WAIT, goal)
    goal = describe_bootstrap(facts.found, facts.num_islands, facts.patience_s)
    remedy = f"if the others are lost for good, see {GUIDE} on creating {facts.override}"
    return _wait(facts, goal, remedy)


def _wait_for_weights(facts: Facts) -> Decision:
    who = "an island" if facts.founder is None else f"island {facts.founder}"
    return Decision(Action.WAIT, f"{who}, which has the initial weights (checkpoint.initial_load_path)")


# ---- a run that has stopped ----------------------------------------------------------------------------------------


def _continue(facts: Facts, marks: Sequence[Mark], end: Mark | None) -> Decision:
    """Restart a run from this island's state if no other island is ahead, or if this one can pass it."""
    me = facts.me
    term = facts.saved.term
    present = {each.island for each in facts.waiting}
    absent = [mark for mark in latest_marks(marks).values() if mark.island not in present]
    # The saved membership covers its own term. Only the marks show the histories of other terms.
    first_term = facts.abandoned_term if facts.may_overtake else term
    rivals = [
        mark.island
        for mark in absent
        if mark.standing >= max(1, me.standing) and (me.is_new or first_term <= mark.term != term)
    ]
    missing = [*(facts.awaited or ()), *rivals]
    if not missing:
        if facts.lacks_weights:
            return _wait_for_weights(facts)
        if me.is_new and facts.missed:  # under its old identity, the rollback would discard the new model too
            return Decision(Action.FOUND)
        # A later term would depose this island as soon as they meet.
        is_deposed = not me.is_new and any(mark.term > term for mark in marks)
        return Decision(Action.OVERTAKE if is_deposed else Action.RESTART)

    if _reopens_run(facts, marks):
        return REOPEN
    if facts.best == me and not me.is_new:
        wanted = [mark for mark in absent if mark.term >= facts.abandoned_term]
        leader = max(wanted, key=lambda mark: (mark.standing, mark.is_ending), default=Mark(me.island))
        lead = leader.standing - me.standing
        names = _names(facts, missing)
        if lead <= 0 and emptied_in(marks) >= set(missing):
            return Decision(Action.OVERTAKE, f"{names} has lost its model, so this island has the newest one")
        # An island that was killed after it had spent the budget may have finished without a mark.
        may_have_finished = any(mark.is_ending and not mark.has_left for mark in wanted)
        is_lead_known = latest_marks(marks).keys() | present >= set(missing) and not may_have_finished
        # A history that has spent the budget cannot be passed. Another would only become a second final model.
        reach = 0 if leader.is_ending else sum(each.reach for each in facts.waiting)
        if facts.may_overtake and is_lead_known and lead <= reach:
            return Decision(Action.OVERTAKE, f"this island trains on without {names} (lighthouse.overtake)")
    return _wait_for_members(facts, end, rivals)


def _reopens_run(facts: Facts, marks: Sequence[Mark]) -> bool:
    """Whether this island continues or rolls back the final model, and no other island has trained since the end."""
    me = facts.me
    # An earlier attempt of this island must not hide the end, because the finished sites have no jobs left.
    end = standing_end([mark for mark in marks if mark.island != me.island or not mark.since])
    return end is not None and facts.best == me and not me.is_new and me.standing >= end.standing


def _wait_for_members(facts: Facts, end: Mark | None, rivals: Sequence[int] = ()) -> Decision:
    members = facts.saved.members
    marks = marks_of_origin(facts.marks or (), facts.origin.began)
    awaited = _after_handovers(facts.awaited or rivals, [m for m in marks if m.island != facts.me.island])
    names = _names(facts, awaited)
    if end:
        goal = f"island {end.island}, which has the final model of the run that this island reopens"
        return Decision(Action.WAIT, f"{goal} (submit that site again, with the same file)")
    if facts.me.island not in members:
        goal = f"{names}, which last had the run's newest model"
    elif len(members) == 1:
        goal = f"{names}, which left with a newer model than this island's checkpoint"
    else:
        goal = f"{names}, which may have trained on without this island"
    if set(awaited) & islands_without_data(marks):
        goal += "; submit a site whose data has ended once more, and it hands the model over"
    remedy = f"keep both sites' jobs queued; if that site is lost for good, see {GUIDE} on creating {facts.override}"
    return _wait(facts, goal, remedy)


def _after_handovers(islands: Sequence[int], marks: Sequence[Mark]) -> Sequence[int]:
    """Return the island that has trained on since the data of all these has ended, if there is one, or else them."""
    if not islands or not set(islands) <= islands_without_data(marks):
        return islands
    latest = latest_marks(marks)
    leader = max(latest.values(), key=lambda mark: mark.standing)
    has_trained_on = all(latest[island].standing < leader.standing for island in islands)
    return [leader.island] if has_trained_on else islands


# ---- messages ------------------------------------------------------------------------------------------------------

REPLACED = (
    "job.name: this island's checkpoints belong to an earlier run of this name, and the run has been started again since; "
    "they may be the only copy of the earlier model, so export it or keep the folder under another name before this site "
    "joins the new run with an empty folder"
)


def _wait(facts: Facts, goal: str, remedy: str) -> Decision:
    """Name the way to go on without the awaited islands, if this island has a model to go on with."""
    return Decision(Action.WAIT, f"{goal} ({remedy})" if facts.override and not facts.me.is_new else goal)


def _names(facts: Facts, islands: Sequence[int]) -> str:
    return " or ".join(facts.saved.name(island) for island in sorted(set(islands))) or "another island"


def _ended(facts: Facts, marks: Sequence[Mark], end: Mark) -> str:
    return (
        f"islands {finished_islands(marks)} have finished the run and left, so the final model is in their checkpoints"
        f"{at_place(marks, end.island)}; raise training.tokens or training.steps to continue it. {_repeat(facts)}"
    )


def _final_model(facts: Facts, marks: Sequence[Mark], end: Mark) -> str:
    return (
        f"island {end.island}, which has finished the run and holds the final model{at_place(marks, end.island)} (if that "
        f"model is all you need, cancel this site's jobs. For a copy here, let both sites run at once. {_repeat(facts)})"
    )


def _repeat(facts: Facts) -> str:
    """Name the command that repeats the run, which only an island with no checkpoint and the initial weights can do."""
    if facts.override and facts.me.is_new and not facts.lacks_weights:
        command = f"touch {shlex.quote(str(facts.override))}"
        return f"To repeat the run from its beginning, run `{command}` at this site only, and submit it again"
    return f"To repeat the run, see {REPEAT_GUIDE}"
