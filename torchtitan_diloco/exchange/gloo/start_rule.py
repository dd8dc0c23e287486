"""Decide whether a joining island starts, continues or ends its run, or waits. Nothing here does I/O.

``decide`` is the whole rule, and ``tests/unit/exchange/gloo/test_start_rule.py`` has a table of its cases. It draws on the
islands that are present, on the saved membership (``outer.saved_membership``), and on the marks that absent islands have
left at the Lighthouse (``net.run_marks``). ``starter.Starter`` gathers these facts and carries the decision out.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from torchtitan_diloco.net.run_marks import Mark
from torchtitan_diloco.outer.bootstrap import awaited, may_bootstrap
from torchtitan_diloco.outer.origin import AWAITED, RANDOM, Origin
from torchtitan_diloco.outer.rollback import unpack
from torchtitan_diloco.outer.saved_membership import SavedMembership

GUIDE = "docs/guides/lighthouse.md#go-on-without-a-site"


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
    WAIT = auto()


class Decision(NamedTuple):
    """An action. ``why`` is the goal of a wait, or else the message for the user."""

    action: Action
    why: str = ""


UNREAD = Decision(Action.WAIT, "the Lighthouse's status page, which says where the run's model is")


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
        length, has_budget: The token budget in its file, or else the steps.
        others: The other islands that wait.
        is_running, is_primary: Whether any island is training, and whether those islands hold the newest model.
        saved: The saved membership, merged with those of the present islands.
        awaited: The islands without which the saved membership allows no restart. None if it does not decide, because the
            run has no members yet or a launcher starts all islands together.
        marks: Those of all runs of this name, oldest first. None until they have been read.
        is_replaced: Whether the marks or the present islands show that its run has been repeated under its name.
        abandoned_term: The term of the latest takeover that a user has asked for. It has given up all earlier terms.
        existed_at_end: Whether the job was queued or running at the latest end that the marks show.
        founder: The island that starts a new run alone, if there is one.
        found, num_islands, is_overdue: See ``outer.bootstrap``.
        is_overridden: Whether the file ``override`` exists.
        may_overtake: ``lighthouse.overtake``.
    """

    me: Candidate
    origin: Origin = field(default_factory=lambda: Origin(RANDOM))
    length: int = 0
    has_budget: bool = False
    others: Sequence[Candidate] = ()
    is_running: bool = False
    is_primary: bool = False
    saved: SavedMembership = field(default_factory=SavedMembership)
    awaited: Sequence[int] | None = None
    marks: Sequence[Mark] | None = ()
    is_replaced: bool = False
    abandoned_term: int = 0
    existed_at_end: bool = True
    founder: int | None = None
    found: str = "wait_all"
    num_islands: int = 1
    is_overdue: bool = False
    patience_s: float = 0.0
    override: Path | None = None
    is_overridden: bool = False
    may_overtake: bool = False

    @property
    def waiting(self) -> list[Candidate]:
        return [self.me, *self.others]

    @property
    def best(self) -> Candidate:
        """The waiting island with the longest history. All of them compute the same one."""
        return max(self.waiting, key=lambda each: (each.standing, -each.island))

    @property
    def generation(self) -> int:
        return unpack(self.me.standing)[0]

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
    marks = marks_of_run(facts.marks, facts.origin.began)
    end = standing_end(marks)
    if facts.is_running:
        return Decision(Action.JOIN) if facts.is_primary else _wait_for_members(facts, end)
    if facts.is_overridden and not facts.lacks_weights:
        why = f"resuming without the other islands, because of {facts.override}"
        return Decision(Action.FOUND if me.is_new else Action.TAKE_OVER, why)

    if end and end.length >= facts.length and end.generation >= facts.generation:
        finished = finished_islands(marks)
        if _is_repetition(facts, marks):
            decision = _begin(facts, marks=())
            remark = f" (islands {finished} have finished the last run of this name, so this job repeats it)"
            is_waiting = decision.action is Action.WAIT
            return decision._replace(why=decision.why + remark) if is_waiting else decision
        if me.is_new or me.island not in finished:  # otherwise it has gone back on purpose
            return Decision(Action.END, _ended(facts, finished))
    if facts.awaited is None:
        return _begin(facts, marks)
    return _continue(facts, marks, end)


def _is_repetition(facts: Facts, marks: Sequence[Mark]) -> bool:
    """Whether the user asks for a finished run again, with a job that was submitted afterwards and has no checkpoint."""
    if not facts.me.is_new or facts.existed_at_end:
        return False
    # Where any island may start a run, a site that is merely late must not train it all again.
    took_part = {mark.island for mark in marks if mark.standing}
    return facts.found == "wait_all" or any(each.island in took_part for each in facts.waiting)


# ---- the marks -----------------------------------------------------------------------------------------------------


def marks_of_run(marks: Sequence[Mark], began: int) -> list[Mark]:
    """Leave out the marks of other runs of the same name. Without an identity, an island or a mark fits any run."""
    return [mark for mark in marks if not began or mark.began in (0, began)]


def standing_end(marks: Sequence[Mark]) -> Mark | None:
    """Return the mark of the run's end, unless an island has rolled the run back or trained on since."""
    ends = [end for end in reversed(marks) if end.ended and not any(_reopens(mark, end) for mark in marks)]
    return max(ends, key=lambda end: (end.generation, end.length), default=None)


def _reopens(mark: Mark, end: Mark) -> bool:
    has_gone_on = mark.standing != end.standing or mark.length > end.length
    is_later = mark.generation > end.generation or (mark.since > end.ended and has_gone_on)
    return bool(mark.since) and is_later


def finished_islands(marks: Sequence[Mark]) -> list[int]:
    """Return the islands that have reached the run's ``standing_end``."""
    end = standing_end(marks)
    return sorted({mark.island for mark in marks if end and mark.ended and mark.standing == end.standing})


def latest_marks(marks: Sequence[Mark]) -> dict[int, Mark]:
    return {mark.island: mark for mark in marks}


def holders_in(marks: Sequence[Mark]) -> set[int]:
    """Return the islands that have had the model, and have not come back without it."""
    holders: set[int] = set()
    for mark in marks:
        if mark.standing or mark.since:
            holders |= {mark.island, *mark.holders}
        else:
            holders.discard(mark.island)
    return holders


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
        remedy = "start it too, even if it has finished"
        if facts.override:
            remedy += f"; to abandon its work, create {facts.override}"
        return Decision(Action.WAIT, f"island {absent[0]}, which holds the run's model ({remedy})")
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
    if facts.founder is not None and facts.me.is_new:
        goal = f"island {facts.founder} (lighthouse.first_island), or any island that is training"
        return Decision(Action.WAIT, goal)
    goal = awaited(facts.found, facts.num_islands, facts.patience_s)
    remedy = f"if this island has the newest model, create {facts.override} to resume without the others"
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
        # A later term would depose this island as soon as they meet.
        is_deposed = not me.is_new and any(mark.term > term for mark in marks)
        return Decision(Action.OVERTAKE if is_deposed else Action.RESTART)

    if facts.best == me and not me.is_new:
        if end and (me.standing == end.standing or facts.generation > end.generation):
            return Decision(Action.OVERTAKE, "this island reopens the finished run")
        standings = [mark.standing for mark in absent if mark.term >= facts.abandoned_term]
        lead = max(standings, default=0) - me.standing
        names = _names(facts, missing)
        emptied = {mark.island for mark in absent if not (mark.standing or mark.since)}
        emptied |= {each.island for each in facts.others if each.is_new}
        if lead <= 0 and emptied >= set(missing):
            return Decision(Action.OVERTAKE, f"{names} has lost its model, so this island has the newest one")
        is_lead_known = latest_marks(marks).keys() | present >= set(missing)
        if facts.may_overtake and is_lead_known and lead <= sum(each.reach for each in facts.waiting):
            return Decision(Action.OVERTAKE, f"this island trains on without {names} (lighthouse.overtake)")
    return _wait_for_members(facts, end, rivals)


def _wait_for_members(facts: Facts, end: Mark | None, rivals: Sequence[int] = ()) -> Decision:
    members = facts.saved.members
    names = _names(facts, facts.awaited or rivals)
    if end:
        goal = f"island {end.island}, which has the final model of the run that this island reopens"
        return Decision(Action.WAIT, f"{goal} (submit that site again, with the same file)")
    if facts.me.island not in members:
        goal = f"{names}, which last had the run's newest model"
    elif len(members) == 1:
        goal = f"{names}, which left with a newer model than this island's checkpoint"
    else:
        goal = f"{names}, which may have trained on without this island"
    remedy = f"keep both sites' jobs queued; if that site is lost for good, see {GUIDE} on creating {facts.override}"
    return _wait(facts, goal, remedy)


# ---- messages ------------------------------------------------------------------------------------------------------

REPLACED = (
    "job.name: this island's checkpoints belong to an earlier run of this name, and the run has been started again since; "
    "move this island's folder away to join the new run, or give the earlier run another job.name"
)


def _wait(facts: Facts, goal: str, remedy: str) -> Decision:
    """Name the way to go on without the awaited islands, if this island has a model to go on with."""
    return Decision(Action.WAIT, f"{goal} ({remedy})" if facts.override and not facts.me.is_new else goal)


def _names(facts: Facts, islands: Sequence[int]) -> str:
    return " or ".join(facts.saved.name(island) for island in sorted(set(islands))) or "another island"


def _ended(facts: Facts, finished: Sequence[int]) -> str:
    remedy = "raise training.tokens or training.steps to continue it"
    if facts.me.is_new:
        remedy = "to repeat the run, delete its folder at every site, and submit the jobs again"
    what = "spent the run's token budget" if facts.has_budget else "finished the run"
    return (
        f"islands {list(finished)} have {what} and left, so the final model is in their checkpoints; {remedy}"
    )
