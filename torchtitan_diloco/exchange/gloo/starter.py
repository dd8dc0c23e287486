"""Gather the facts for ``start_rule.decide`` while an island joins, and carry out a decision to start the run."""

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import Resumable, unwritable
from torchtitan_diloco.exchange.gloo.marker import Marker
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import Peer, of_replaced_runs
from torchtitan_diloco.exchange.gloo.primary import PrimaryComponent, presence
from torchtitan_diloco.exchange.gloo.restart_files import Overtakings
from torchtitan_diloco.exchange.gloo.start_rule import UNREAD, Action, Candidate, Decision, Facts, decide
from torchtitan_diloco.exchange.transport import Hello
from torchtitan_diloco.net.mark_status import (
    budgets_at,
    holders_in,
    latest_marks,
    marks_of_origin,
    override_since,
    requests_at,
    rollbacks_in,
    standing_end,
)
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.outer.history.lineage import (
    UNKNOWN_ORIGIN,
    Fork,
    Takeover,
    fork_at_takeover,
    is_replaced,
    tokens_of,
    turn_of,
)
from torchtitan_diloco.outer.history.membership import RUNNING, WAITING, choose_initial_member
from torchtitan_diloco.outer.history.rollback import Rollback, repeated, since, united
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.outer.slots import ENDLESS
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.amendment_requests import ask_again
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.rollbacks import Snapshot, fallbacks, write_request
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

READ_EVERY_S = 30.0
"""Marks change when islands come and go, which the view shows. This period covers a view that the island has missed."""


class MissedRollbacks:
    """Finds the snapshot from which a joining island could repeat a rollback that it has missed, and requests that.

    The thread that joins uses it. It reads the disk only when it learns of another rollback.

    Attributes:
        rollbacks: Those that the island's state lacks, oldest first.
    """

    def __init__(self, island_folder: Path | None, checkpoints: Path | None) -> None:
        self._island = island_folder
        self._checkpoints = checkpoints
        self.rollbacks: tuple[Rollback, ...] = ()
        self._snapshots: list[Snapshot] = []
        self._surviving: Snapshot | None = None

    def update(self, known: Sequence[Rollback], state: OuterState) -> None:
        """Compare the run's rollbacks with the island's state."""
        missed = since(known, state.generation)
        if missed == self.rollbacks:
            return
        self.rollbacks = missed
        found = fallbacks(self._island, self._checkpoints) if self._island and self._checkpoints else []
        self._snapshots = [
            one for one in found if turn_of(one.outer) and not one.is_discarded_by(state.rollbacks)
        ]
        surviving = [one for one in self._snapshots if not one.is_discarded_by(missed)]
        self._surviving = surviving[-1] if surviving else None

    @property
    def fallback(self) -> int | None:
        """See ``Mark.fallback``. None if no rollback is missed."""
        if not self.rollbacks:
            return None
        return tokens_of(self._surviving.outer) if self._surviving else 0

    @property
    def has_target(self) -> bool:
        return self._surviving is not None and any(
            each.slot == self._surviving.outer["slot"] for each in self.rollbacks
        )

    @property
    def has_snapshot(self) -> bool:
        return bool(self._snapshots)

    def request(self, state: OuterState) -> None:
        """Request a return to the longest surviving snapshot, or else to the least discarded one. Raises Resumable."""
        assert self._island is not None
        target = self._surviving or self._snapshots[0]
        ends = [run_positions(state.describe())] if any(each.skips_data for each in self.rollbacks) else []
        run = RunPaths.of_island(self._island).path
        try:
            write_request(run, target, repeated(self.rollbacks[-1], target.outer, target.step, ends))
        except OSError as error:
            raise Resumable(str(unwritable(run, error))) from None


class Starter:
    """Applies the start rule for one island, in the thread that joins. Only ``look`` blocks on the network.

    Attributes:
        found: The value of ``semi_sync.found`` that is in effect.
    """

    def __init__(
        self,
        hello: Hello,
        membership: Membership,
        primary: PrimaryComponent,
        marker: Marker,
        config: LighthouseConfig,
    ) -> None:
        self._hello = hello
        self._membership = membership
        self._primary = primary
        self._marker = marker
        self._config = config
        # A damaged file shows that a run has begun. Beside it, or beside a founder, a weaker rule could start a second model.
        is_damaged = primary.file.is_damaged
        founder = None if hello.together else choose_initial_member(config.first_island, hello.weights_at)
        self.found = "wait_all" if founder is not None or is_damaged else hello.found
        self._founder = None if is_damaged else founder
        self._marks: list[Mark] | None = None
        self._view: list[tuple[Member, str]] | None = None  # for which the marks were read
        self._read_at = -math.inf
        # When the page last answered, or when the whole Lighthouse was last known to be down.
        self._answered_at = time.monotonic()
        self._overtakings = Overtakings(hello.folder)
        self._why_stopped = ""
        self._successor_seen_at: float | None = None
        self._missed = MissedRollbacks(hello.folder, hello.checkpoints)

    def begin(self, state: OuterState) -> None:
        """Review the island's earlier overtakings. Only a checkpoint shows their fate, since a live history may yet lose."""
        if state.standing == self._hello.restored_standing:
            self._overtakings.forget_if_won(state.takeovers, self._primary.saved)
        self._why_stopped = self._overtakings.why_stopped() if self._config.overtake else ""

    def is_restart(self, peers: list[Peer]) -> bool:
        """Whether the saved membership decides who starts."""
        return bool(self._primary.known(peers).members) and not self._hello.together

    def look(self, state: OuterState) -> None:
        """Read the marks if they may have changed."""
        peers = self._membership.peers
        if self._view == _view_of(peers) and time.monotonic() < self._read_at + READ_EVERY_S:
            return
        try:
            marks = self._marker.read()
        except Resumable as error:
            # While the whole Lighthouse is down, the page's silence does not show that a proxy blocks it.
            if self._membership.link.lost_since is not None:
                self._answered_at = time.monotonic()
            if time.monotonic() < self._answered_at + self._membership.hold_s:
                # Without a view for the marks, `decide` only waits, and the next call reads again.
                self._view = None
                return
            # A proxy may pass only the quorum requests. The saved membership is then all that the island has.
            logger.warning("%s", error)
            marks = []
        self._marks = marks
        self._view = _view_of(peers)
        self._missed.update(united(rollbacks_in(self._marks_of(state)), self._marker.news.rollbacks), state)
        self._membership.replaces = max((mark.replaces for mark in marks), default=0)
        self._read_at = self._answered_at = time.monotonic()
        self._marker.require_own_place(self._marks_of(state))

    def _marks_of(self, state: OuterState) -> list[Mark]:
        return marks_of_origin(self._marks or (), (state.origin or UNKNOWN_ORIGIN).began)

    def carry_amendments(self, state: OuterState) -> None:
        """Request the amendments that the marks show and ``state`` lacks. Call once the island holds the run's state."""
        # The marks may have been read before the run was repeated.
        replaces = (state.origin or UNKNOWN_ORIGIN).replaces
        marks = [m for m in self._marks_of(state) if not is_replaced(m.began or 1, m.generation, replaces)]
        requests = requests_at(marks, state.generation, state.rollbacks)
        budgets = budgets_at(marks, state.generation)
        ask_again(self._hello.folder, requests, state.amendments, budgets, state.generation)

    def lost_fork(self, state: OuterState) -> Fork | None:
        """Return where ``state`` has left the history with which the run has ended. Not every mark shows that."""
        end = standing_end(self._marks_of(state))
        if end is None or not end.sent or end.generation != state.generation:
            return None
        return fork_at_takeover(state.describe(), end.takeovers)

    def mark_wait(self, state: OuterState) -> None:
        """Tell the islands that come later what this one holds, if the marks say otherwise."""
        marks = self._marks_of(state)
        me = self._hello.island
        marked = latest_marks(marks).get(me, Mark(me))
        fallback = self._missed.fallback
        is_outdated = (marked.standing, marked.fallback) != (state.standing, fallback)
        is_wrong = is_outdated if state.turn else me in holders_in(marks)
        if is_wrong and self._marks is not None:
            self._marks.append(self._marker.mark_wait(fallback))

    def decide(self, state: OuterState, peers: list[Peer], *, is_overdue: bool = False) -> Decision:
        """Apply the rule. With ``is_overdue``, apply it as if this island had timed out."""
        hello = self._hello
        primary = self._primary
        are_marks_current = self._view == _view_of(peers)
        outdated = of_replaced_runs(peers, self._membership.replaces)
        peers = [p for p in peers if p not in outdated]
        clock = hello.clock
        me = Candidate(hello.island, state.standing, not state.turn, self._marker.reach())
        others = [_candidate(p) for p in peers if p.phase in WAITING and p.island != hello.island]
        present = [p for p in peers if p.phase in (*RUNNING, *WAITING)]
        # With a reach of 0, no island's coming job counts towards passing an absent island's history.
        if self._why_stopped:
            me = me._replace(reach=0)
            others = [each._replace(reach=0) for each in others]
        facts = Facts(
            me=me,
            origin=state.origin or UNKNOWN_ORIGIN,
            length=(clock.budget.tokens if clock.budget else clock.steps) if clock else ENDLESS,
            others=others,
            is_running=any(p.phase in RUNNING for p in peers),
            is_primary=primary.is_primary(peers),
            saved=primary.known(peers),
            awaited=primary.awaited(peers) if self.is_restart(peers) else None,
            marks=self._marks,
            is_replaced=any(p.member == hello.member for p in outdated),
            missed=since(self._missed.rollbacks, max((p.generation for p in present), default=0)),
            fallback=self._missed.fallback or 0,
            has_target=self._missed.has_target,
            has_snapshot=self._missed.has_snapshot,
            abandoned_term=_abandoned_term(state),
            founder=self._founder,
            found=self.found,
            num_islands=hello.num_islands,
            is_overdue=is_overdue or any(p.phase == "due" for p in peers),
            patience_s=self._config.patience_s,
            override=primary.file.override,
            is_overridden=primary.file.is_overridden(since=override_since(self._marks or (), me.is_new)),
            # Without a budget, a history can reach the last step with fewer tokens than the one that it is to pass.
            may_overtake=bool(self._config.overtake and clock and clock.budget),
            together=hello.together,
        )
        decision = decide(facts)
        if is_overdue:
            return decision
        if decision.action is Action.FOUND and self._may_have_successor():
            return Decision(Action.WAIT, "a later job of this island, which has started the run meanwhile")
        if decision.action is Action.WAIT and self._why_stopped:
            decision = decision._replace(why=f"{decision.why}; {self._why_stopped}")
        # A launcher restarts the finished islands too, and they serve the final state.
        if decision.action is Action.END and hello.together:
            decision = decide(replace(facts, marks=()))
        # An island that has just left has marked its progress, or the end.
        return decision if are_marks_current or decision.action is Action.WAIT else UNREAD

    def _may_have_successor(self) -> bool:
        """Whether this job may have been frozen while a later one started the run, which a new run would then replace.

        Such a job soon finds its folder's lease taken. The doubt lapses, because this node's clock may just be behind.
        """
        hello = self._hello
        if not any(mark.island == hello.island and mark.began > hello.started for mark in self._marks or ()):
            return False
        if self._successor_seen_at is None:
            self._successor_seen_at = time.monotonic()
        return time.monotonic() < self._successor_seen_at + self._membership.hold_s

    def start(self, decision: Decision, state: OuterState) -> None:
        """Make this island the run's only member, unless it is that already."""
        action = decision.action
        if decision.why:
            logger.warning("%s", decision.why)
        if action is Action.RESTART:
            self._name_again(state)
        elif action is Action.FOUND and not (self._marks or self._primary.saved.islands):
            self._primary.found()
        else:
            # The new term must exceed those that absent islands have marked, or their saved membership would win.
            self._primary.take_over(max((mark.term for mark in self._marks or ()), default=0))
        if action is Action.FOUND:
            self.name_run(state)
            if (state.origin or UNKNOWN_ORIGIN).replaces:
                self._marker.mark_repetition(state)
        elif action is not Action.RESTART:
            versions = tuple(fragment.version for fragment in state.states)
            is_automatic = action is Action.OVERTAKE
            is_overtaking = is_automatic and self._config.overtake
            takeover = Takeover(state.slot, versions, self._primary.saved.term, is_automatic, is_overtaking)
            state.takeovers = (*state.takeovers, takeover)
            if is_overtaking and self._is_behind(state):
                self._overtakings.add(takeover.term)
        self._primary.file.clear_override()

    def repeat_rollback(self, state: OuterState) -> None:
        """Request the rollback that the island has missed in its own run folder. Raises Resumable."""
        self._missed.request(state)

    def _is_behind(self, state: OuterState) -> bool:
        """Whether another island's mark shows a longer history, of a term that no user has given up."""
        marks = latest_marks(self._marks_of(state)).values()
        rivals = [m for m in marks if m.island != self._hello.island and m.term >= _abandoned_term(state)]
        return any(mark.standing > state.standing for mark in rivals)

    def name_run(self, state: OuterState) -> None:
        """Give a new run its identity. It replaces the runs that the marks show, which are lost or to be repeated."""
        if state.origin and not state.origin.began:
            earlier = [max(mark.began, mark.generation, mark.replaces, 1) for mark in self._marks or ()]
            state.origin = state.origin.at(time.time(), max(earlier, default=0))

    def _name_again(self, state: OuterState) -> None:
        """Restore the identity of a run whose last member has no checkpoint, because it was killed before the first."""
        if state.origin and not state.origin.began:
            named = max(self._marks or (), key=lambda mark: mark.began, default=Mark(0))
            state.origin = state.origin.named(named.began or int(time.time()), named.replaces)


def _abandoned_term(state: OuterState) -> int:
    return max((each.term for each in state.takeovers if not each.is_automatic), default=0)


def _view_of(peers: list[Peer]) -> list[tuple[Member, str]]:
    return [(p.member, p.phase) for p in peers]


def _candidate(peer: Peer) -> Candidate:
    assert peer.note is not None
    return Candidate(peer.island, presence(peer).standing, peer.note.is_new, peer.note.reach)
