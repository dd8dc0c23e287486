"""Hub membership: one entry per island, held by one incarnation at a time and kept alive by heartbeats.

The hub's timeouts decide when an entry expires, on a clock that excludes the hub's own stalls.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Literal

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import HubConfig
from torchtitan_diloco.hub.storage.island_records import IncarnationLog
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.history.membership import may_bootstrap
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.outage import ActivityReport, Outage, is_hung, outage_among
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.slots import MAX_STRETCH, Pace
from torchtitan_diloco.util.runtime import time

HOUR_S = 3600.0
WINDOWS = 2.0  # sync intervals to wait for an island: the current one, plus one as margin
FIRST_STEP_S = 1.0  # time for a heartbeat to report a step that a late joiner has just finished
AWAY_S = 1.0  # a longer gap between clock reads is a stall; a running hub reads several times a second

Direction = Literal["upload", "download"]


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Hub timeouts.

    Attributes:
        lease_s: Heartbeat timeout; see ``Membership``.
        hang_s: Training progress timeout; see ``Membership``.
        wait_s: Time from a slot's first header until it proceeds without the missing ones.
        windows: Minimum wait, in measured sync intervals of the slowest awaited island; 0 sets no minimum.
        resume_together: All islands are starting now, so a stored run waits for them as a new run does.
        max_stretch: The factor by which slow links may lengthen a decoupled run's sync interval; see ``pacing``.
    """

    lease_s: float = 5.0
    hang_s: float = 600.0
    wait_s: float = HOUR_S
    windows: float = 0.0
    resume_together: bool = False
    max_stretch: float = MAX_STRETCH

    @classmethod
    def of(cls, config: HubConfig, resume_together: bool = False) -> "Timeouts":
        """Take the settings of [hub]."""
        return cls(
            config.heartbeat_timeout_s,
            config.hang_timeout_s,
            HOUR_S if config.wait_s is None else config.wait_s,
            WINDOWS if config.wait_s is None else 0.0,
            resume_together,
            config.max_stretch,
        )

    def header_timeout_s(self, window_s: float) -> float:
        """Return the header timeout, given the sync interval of the slowest awaited island."""
        return max(self.wait_s, self.windows * window_s)


class ActiveClock:
    """Monotonic clock that excludes hub stalls, such as a frozen machine or a hung disk.

    Messages sent during a stall are still unread, so the stall must not expire leases or timeouts. The hub's event
    loop reads the clock, so a blocked loop counts as a stall too.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._last = now()
        self._away = 0.0

    def __call__(self) -> float:
        now = self._now()
        if now - self._last > AWAY_S:
            self._away += now - self._last
        self._last = now
        return now - self._away


class Phase(Enum):
    """Where an incarnation stands. A lost one may join again, but an evicted one may not."""

    JOINING = "joining"
    MEMBER = "member"
    LEFT = "left"
    LOST = "lost"
    EVICTED = "evicted"


PRESENT = (Phase.JOINING, Phase.MEMBER)


@dataclass(slots=True)
class Flow:
    """An island's payload bytes in one direction, from which ``pacing`` judges its link.

    Attributes:
        moved_at: Time of the latest chunk.
        since_slot, since_measured: The bytes since the latest slot, and since ``measured_at``.
        pause_s: The longest time between two chunks since ``measured_at``.
        overdue_until: The link counts as overdue until then, because a slot has stopped waiting for it.
        needs: For each such slot since ``measured_at``, the bytes per second that would have sufficed.
        shortfall: Describes the latest measured rate, if that was too low.
    """

    moved_at: float = -math.inf
    since_slot: int = 0
    since_measured: int = 0
    measured_at: float = 0.0
    pause_s: float = 0.0
    overdue_until: float = -math.inf
    needs: list[float] = field(default_factory=list)
    shortfall: str = ""

    def add(self, nbytes: int, now: float) -> None:
        self.pause_s = max(self.pause_s, now - max(self.moved_at, self.measured_at))
        self.moved_at = now
        self.since_slot += nbytes
        self.since_measured += nbytes

    def measure_from(self, now: float, shortfall: str) -> None:
        self.measured_at = now
        self.since_measured = 0
        self.pause_s = 0.0
        self.needs = []
        self.shortfall = shortfall


@dataclass(slots=True)
class MemberEntry:
    """Membership entry of an island's latest incarnation.

    Attributes:
        heard: Time of the last heartbeat, on the hub's clock.
        idle_s: Seconds since the training loop last progressed.
        step: Last reported run step.
        stepped: Time of that step.
        pace_s: Seconds per step, or 0 if unknown.
        slot: Next slot of the island's published state.
        first: First slot that waits for the island.
        initial: Whether it is an initial member, which slots await even before admission.
        overdue: Whether its wait for the initial members has timed out.
        offered: Whether it was offered the run's state.
        state: Description of the state it joined with.
        lease_s: Lease override for heartbeats sent through a spool.
        straggling: Whether it is skipped as a straggler until its next header.
        step_s: Seconds per inner step of an island that is decoupled or keeps pace; 0 until it has compiled.
        warming: Whether it joined a running run and may still be compiling.
        late: Whether other islands were already taking steps when it was admitted.
        limit: The step beyond which it does not advance the run, while its work may yet be dropped.
        merged: The fragments that have merged its work since that limit was set.
        has_work: Whether it has trained or restored progress, which a run's last slots wait for.
        defaults: Those with which it has read its file.
        budget: The token budget in its file, or 0.
        silence_limit_s: See ``Membership.is_alive``.
        folder_id, started: Those of its ``Hello``.
        activity: That of its last heartbeat. None over a spool, and in a run that waits for every result.
    """

    member: Member
    heard: float
    phase: Phase = Phase.JOINING
    idle_s: float = 0.0
    step: int = 0
    stepped: float | None = None
    pace_s: float = 0.0
    slot: int = 0
    first: int = 0
    initial: bool = False
    overdue: bool = False
    offered: bool = False
    state: Mapping[str, Any] = field(default_factory=dict)
    lease_s: float | None = None
    straggling: bool = False
    why: str = ""
    step_s: float = 0.0
    warming: bool = False
    late: bool = False
    limit: int | None = None
    merged: set[int] = field(default_factory=set)
    has_work: bool = False
    defaults: RunDefaults = field(default_factory=RunDefaults)
    silence_limit_s: float = math.inf
    flows: dict[Direction, Flow] = field(default_factory=lambda: {"upload": Flow(), "download": Flow()})
    budget: int = 0
    folder_id: str = ""
    started: float = 0.0
    activity: ActivityReport | None = None

    @property
    def progress(self) -> int:
        """The run step for which this island vouches."""
        return self.step if self.limit is None else min(self.step, self.limit)

    @property
    def tokens_total(self) -> int:
        return sum(int(entry["tokens"]) for entry in self.state["fragments"])

    def moved(self, step: int, now: float) -> None:
        """Record a reported run step and update the step time."""
        if step < self.step and self.limit is not None:  # it has discarded its work and gone back
            self.step = step
            self.stepped = now - self.idle_s
        if step <= self.step:
            return
        made = now - self.idle_s
        if self.stepped is not None and made > self.stepped:
            self.pace_s = (made - self.stepped) / (step - self.step)
        self.step = step
        self.stepped = made

    def reached(self, slot: int) -> None:
        """Record that the island needs no result before ``slot``."""
        self.slot = max(self.slot, slot)

    def expected(self, now: float) -> int:
        """Extrapolate the current step from the last report, which is a few steps old."""
        if self.stepped is None or not self.pace_s or self.limit is not None:
            return self.progress
        return self.step + int((now - self.stepped) / self.pace_s)


class Membership:
    """Membership table. An island expires after ``lease_s`` without a heartbeat or ``hang_s`` without training progress.

    An island has one entry, which outlasts its departure. A new incarnation gets it only after the previous one has
    left or expired, unless both use one folder. Only the hub's event loop changes the table.
    """

    def __init__(
        self,
        lease_s: float,
        hang_s: float,
        now: Callable[[], float],
        incarnations: IncarnationLog | None = None,
    ) -> None:
        self._lease_s = lease_s
        self._hang_s = hang_s
        self._now = now
        self.incarnations = incarnations or IncarnationLog()
        self._entries: dict[int, MemberEntry] = {}  # in the order of the ids
        # When each first requested an entry that another incarnation holds.
        self._rivals: dict[Member, float] = {}

    def __getitem__(self, member: Member) -> MemberEntry:
        """Return the member's entry. Raises RequestError if it is not in the run."""
        entry = self._entries.get(member.island)
        if entry is None or entry.member != member:
            raise RequestError(
                "stranger", f"island {member.island}, incarnation {member.incarnation}, has not joined"
            )
        if entry.phase not in PRESENT:
            self._require_not_evicted(entry)
            raise RequestError("stranger", f"island {member.island} was dropped from the run: {entry.why}")
        return entry

    def offered(self, member: Member) -> MemberEntry:
        """Return the entry of a member that has been offered the run's state. Raises RequestError."""
        if not (entry := self[member]).offered:
            raise RequestError("stranger", f"island {member.island} has not been offered the run's state yet")
        return entry

    def _require_not_evicted(self, entry: MemberEntry) -> None:
        if entry.phase is Phase.EVICTED:
            raise RequestError("unseated", f"{entry.why}; restart the island to rejoin")

    def predecessor(self, joiner: Member, folder_id: str, started: float) -> Member | None:
        """Return the present incarnation whose folder the joiner has taken over, so that it is dead or about to exit."""
        entry = self.holder(joiner.island)
        if entry is None or entry.member == joiner or self.incarnations.is_over(joiner):
            return None
        # A job that was frozen before the hub had accepted it may wake after its successor has joined.
        is_later = started >= entry.started
        return entry.member if is_later and folder_id and folder_id == entry.folder_id else None

    def take(self, member: Member) -> MemberEntry | str:
        """Return an entry for a joining member, or a description of what it must wait for.

        Raises RequestError if the incarnation was replaced, or another live incarnation holds the entry.
        """
        entry = self._entries.get(member.island)
        now = self._now()
        if entry is not None and entry.member == member:
            self._require_not_evicted(entry)
        if self.incarnations.is_over(member):
            raise RequestError("unseated", self.incarnations.why(member))
        if entry is not None and entry.member != member and entry.phase in PRESENT:
            who = f"incarnation {entry.member.incarnation} of island {member.island}"
            since = self._rivals.setdefault(member, now)
            # A dead holder would have expired within one lease of the rival's first request.
            if entry.heard > since + self._lease_s:
                raise RequestError(
                    "unseated", f"{who} is in the run and alive; give each island its own island.id"
                )
            return f"{who} to leave (last heartbeat {now - entry.heard:.1f} s ago)"
        if entry is None or entry.member != member or entry.phase not in PRESENT:
            self._rivals.pop(member, None)
            self.incarnations.begin(member)
            entry = MemberEntry(member, now)
            # The table is replaced, not extended, because the thread that saves reports reads it.
            self._entries = dict(sorted((self._entries | {member.island: entry}).items()))
        entry.heard = now
        return entry

    def heartbeat(self, member: Member, idle_s: float) -> MemberEntry:
        """Record a heartbeat. Raises RequestError."""
        entry = self[member]
        entry.heard = self._now()
        entry.idle_s = idle_s
        return entry

    def transferred(self, member: Member, direction: Direction, nbytes: int) -> None:
        """Record a chunk of a delta, a result or a state."""
        if entry := self.holder(member.island):
            entry.flows[direction].add(nbytes, self._now())

    def use_spool(self, member: Member, lease_s: float) -> None:
        """Record that a member's heartbeats come through a spool, with a lease of their own. Raises RequestError."""
        self[member].lease_s = lease_s

    def is_alive(self, entry: MemberEntry) -> bool:
        """Return whether the hub may wait for an island. Slots, joins and the run's end all use this test.

        A spool island stays a member through a day of silence, so that it need not join again. It is alive only while a
        working link explains its silence. ``hub.watches`` measures that limit, past which it also raises `site_gone`.
        """
        return entry.phase in PRESENT and self._now() - entry.heard <= entry.silence_limit_s

    def alive(self, phase: Phase = Phase.MEMBER) -> list[MemberEntry]:
        """List the entries in ``phase`` that are alive, by island id."""
        return [entry for entry in self.of(phase) if self.is_alive(entry)]

    def step_times(self) -> list[float]:
        """List the seconds per step of the live members that have reported one."""
        return [entry.step_s for entry in self.alive() if entry.step_s]

    def stopping(self, member: Member) -> None:
        """Record that a decoupled island trains no more, so that no slot waits for it. Raises RequestError."""
        self[member].step_s = 0.0

    def expired(self) -> list[MemberEntry]:
        """Mark silent and hung members as lost, and return them."""
        lost = []
        for entry in self._entries.values():
            silent = self._now() - entry.heard
            if entry.phase not in PRESENT:
                continue
            # The reasons are shown for as long as the island is away, so they name the limits and no age.
            if silent > (lease_s := entry.lease_s or self._lease_s):
                setting = "spool_timeout_s" if entry.lease_s else "heartbeat_timeout_s"
                entry.why = f"no heartbeat arrived in time (hub.{setting} = {lease_s:g})"
            elif entry.idle_s > self._hang_s:
                entry.why = f"its training loop stopped moving (hub.hang_timeout_s = {self._hang_s:g})"
            else:
                continue
            entry.phase = Phase.LOST
            lost.append(entry)
        return lost

    def give_up(self, island: int, why: str) -> MemberEntry:
        """Mark a known island as lost. It may rejoin."""
        entry = self._entries[island]
        entry.phase = Phase.LOST
        entry.why = why
        return entry

    def leave(self, member: Member, reason: str) -> MemberEntry:
        """Record that a member left or failed. Raises RequestError."""
        entry = self[member]
        entry.phase = Phase.LOST if reason == "failure" else Phase.LEFT
        entry.why = reason
        return entry

    def evict(self, island: int) -> MemberEntry:
        """Evict an island's current incarnation permanently. Raises RequestError if the island is absent."""
        entry = self._entries.get(island)
        if entry is None or entry.phase not in PRESENT:
            raise RequestError("gone", f"island {island} is not in the run")
        entry.phase = Phase.EVICTED
        entry.why = f"an operator has evicted island {island}"
        return entry

    def needs_result(self, slot: int) -> bool:
        """Return whether a present island has yet to report that it is past a slot."""
        return any(entry.slot <= slot and entry.phase in PRESENT for entry in self._entries.values())

    def only(self, member: Member) -> bool:
        """Return whether no other island is present."""
        return all(s.phase not in PRESENT or s.member.island == member.island for s in self._entries.values())

    def bootstrap_source(self, islands: int, rule: str) -> MemberEntry | None:
        """Choose the member whose state bootstraps the run; None while too few have joined (see ``may_bootstrap``)."""
        here = self.alive(Phase.JOINING)
        is_overdue = any(entry.overdue for entry in here)
        if not may_bootstrap(rule, islands, len(here), overdue=is_overdue):
            return None
        # A rollback takes precedence over more tokens. The lowest id breaks a tie, as between initial weights.
        return max(
            here,
            key=lambda s: (generation_of(s.state), s.tokens_total, int(s.state["slot"]), -s.member.island),
        )

    def all(self) -> list[MemberEntry]:
        """List the entries of all islands that ever joined, by island id."""
        return list(self._entries.values())

    def present(self) -> list[MemberEntry]:
        """List the entries of the islands that are joining or are members, by island id."""
        return [entry for entry in self.all() if entry.phase in PRESENT]

    def of(self, phase: Phase) -> list[MemberEntry]:
        """List the entries in ``phase``, by island id."""
        return [entry for entry in self.all() if entry.phase is phase]

    def awaited(self, slot: int) -> list[int]:
        """Islands that take part in a slot."""
        entries = [*self.alive(), *(s for s in self.alive(Phase.JOINING) if s.initial)]
        return sorted(
            entry.member.island for entry in entries if entry.first <= slot and not entry.straggling
        )

    def fastest_other(self, member: Member) -> Pace | None:
        """Return the pace of the fastest other member that slots wait for."""
        others = [entry for entry in self.alive() if entry.member != member and not entry.straggling]
        return min((Pace(entry.step_s, entry.step) for entry in others if entry.step_s), default=None)

    def stalled_s(self, island: int, *, needs_steps: bool) -> float:
        """Return the seconds since an island was last heard of, or with ``needs_steps``, was last known to train."""
        entry = self._entries.get(island)
        if entry is None or entry.activity is None:
            return 0.0
        if needs_steps:
            return self._now() - entry.heard + entry.activity.idle_s
        return self._now() - max(entry.heard, entry.flows["upload"].moved_at)

    def hung(self, islands: list[int], waiting: Iterable[int]) -> list[int]:
        """List the ``islands`` whose headers the ``waiting`` ones need no longer, because their training has stalled."""
        reports = [entry.activity for entry in map(self.holder, waiting) if entry and entry.activity]
        return [i for i in islands if is_hung(self.stalled_s(i, needs_steps=True), reports, self._lease_s)]

    def outage(self, slot: int) -> Outage:
        """Return the latest outage of the members that have reached ``slot``. The steps of the others may be dropped."""
        reports = [(entry.slot, entry.activity) for entry in self.alive() if entry.activity]
        current = [report for reached, report in reports if reached >= slot]
        return outage_among(current, (report for _, report in reports))

    def window_s(self, islands: list[int], sync_every: int) -> float:
        """Return the time the slowest of ``islands`` needs for ``sync_every`` run steps, or 0 if unknown.

        Spool islands are excluded, because their heartbeats are delayed for unrelated reasons.
        """
        entries = [self._entries[island] for island in islands if island in self._entries]
        return max((sync_every * entry.pace_s for entry in entries if entry.lease_s is None), default=0.0)

    def compiling(self, islands: list[int], waited_s: float) -> list[int]:
        """List the joiners among ``islands`` whose first step a slot stops waiting for after ``waited_s``."""
        joiners = {i: entry for i, entry in self.members.items() if entry.warming and entry.stepped is None}

        def timeout_s(entry: MemberEntry) -> float:
            # Islands that resume together compile at the same time, so they lose little by waiting for each other.
            return FIRST_STEP_S if entry.late else self._lease_s

        return [i for i in islands if i in joiners and waited_s >= timeout_s(joiners[i])]

    def skip_stragglers(self, islands: list[int]) -> None:
        """Mark islands as stragglers that later slots do not wait for."""
        for island in islands:
            if island in self._entries:
                self._entries[island].straggling = True

    def lift_limits(self, islands: Iterable[int], slot: int, fragments: int) -> None:
        """Record that a slot has all the work of these islands. Once every fragment has, their steps advance the run."""
        for entry in filter(None, map(self.holder, islands)):
            entry.merged.add(slot % fragments)
            if entry.limit is None or len(entry.merged) == fragments:
                entry.limit = None
                entry.merged = set()

    def holder(self, island: int) -> MemberEntry | None:
        """Return the island's entry if the island is present."""
        entry = self._entries.get(island)
        return entry if entry is not None and entry.phase in PRESENT else None

    @property
    def members(self) -> dict[int, MemberEntry]:
        """Entries of admitted members, by island."""
        phase = Phase.MEMBER
        return {island: entry for island, entry in self._entries.items() if entry.phase is phase}
