"""Gather the facts from which the hub decides whether an island is gone or trains unmerged."""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from torchtitan_diloco.config.traits import TRANSPORTS, TransportTraits
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import MemberEntry, Phase
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.spool_files import Name, folders
from torchtitan_diloco.observe.summary.folder import Received
from torchtitan_diloco.observe.summary.model import HubState, IslandReport, Summary
from torchtitan_diloco.observe.summary.watch import DELAYS, LEAST_S, Activity, Facts, Watch, advance
from torchtitan_diloco.observe.views.alerts import SPOOL_MERGE_S
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.durations import UsualDuration

CYCLES = 3
"""Number of the latest sync intervals whose median is an island's usual one."""
UNMEASURED = 3
"""Until an island's interval is measured, a slow link over HTTP may stretch it by this factor."""
STEP_SLACK_S = 10.0
"""An island is taking steps if its latest logged step is no older than two logging intervals plus this."""
CATCH_UP_S = 120.0
"""An island that lags is catching up if it has applied a result within this time, or within a sync interval."""
SLOWEST_SPOOL = 10e6
"""Bytes per second that a spool is expected to carry, until merges show its rate."""


@dataclass(slots=True)
class Seen:
    """An island at the previous look. Times are on the hub's clock.

    Attributes:
        merged_at, cycle: Its latest merge by fragment, and the usual time between two merges of the same fragment.
        slot, slot_at: The next slot that it needs, and when that last changed.
        missed_at: When a slot last committed without it, unless a later one has included it.
    """

    received: Received | None = None
    member: Member | None = None
    heard: float = 0.0
    merged_at: dict[int, float] = field(default_factory=dict)
    cycle: UsualDuration | None = None
    slot: int = 0
    slot_at: float = -math.inf
    missed_at: float = -math.inf


class Watches:
    """Keeps a ``Watch`` of each island. Call ``look`` on the hub's event loop.

    Attributes:
        current: The watches by island. It is replaced, never changed, so other threads may read it.
        cycles: Likewise, each island's usual time between two merges of a fragment, which includes its link's delay.
    """

    def __init__(
        self, hub: Hub, stored: HubState | None, reports: Mapping[int, Received], wall: float
    ) -> None:
        """Continue from an earlier hub's ``stored`` state and ``reports``. ``wall`` is the time in epoch seconds."""
        self._hub = hub
        now = hub.now()
        # A hub of 0.4.0 has stored no watches.
        queued = {i: each for i, each in reports.items() if each.report.summary.state == "stopped"}
        self.current = {i: Watch(now, silent_s=max(0.0, wall - each.at)) for i, each in queued.items()}
        self.current |= {i: replace(watch, at=now) for i, watch in stored.watches.items()} if stored else {}
        self.cycles = dict(stored.cycles) if stored else {}
        self._seen = defaultdict(Seen, {i: Seen(received) for i, received in reports.items()})
        self._records = dict(hub.run.records)
        # For each island that only an earlier hub has heard: the part of its silence in which no hub was running.
        self._unwatched_s = {
            island: max(0.0, wall - reports[island].at - self.current[island].silent_s)
            for island in reports.keys() & self.current.keys()
        }

    def look(
        self, reports: Mapping[int, Received], retired: Collection[int], waiting: Mapping[Member, int]
    ) -> None:
        """Advance the watches and the members' silence limits. ``waiting`` has the bytes that spools have yet to deliver."""
        hub = self._hub
        now = hub.now()
        commits = [
            r for slot, r in hub.run.records.items() if r is not self._records.get(slot) and r.participants
        ]
        self._records = dict(hub.run.records)
        entries = {entry.member.island: entry for entry in hub.membership.all()}
        watches = {}
        for island in self.islands(reports):
            facts = self._facts(island, reports.get(island), entries.get(island), commits, waiting)
            if island in retired or hub.run.is_done:
                facts = Facts("ended")
            watches[island] = advance(self.current.get(island) or Watch(now), facts, now)
            if island in entries:
                entries[island].silence_limit_s = watches[island].limit_s
        self.current = watches

    def islands(self, reports: Mapping[int, Received]) -> set[int]:
        """Return the islands that the run has had or expects."""
        count = max((each.report.summary.num_islands for each in reports.values()), default=0)
        members = (entry.member.island for entry in self._hub.membership.all())
        return {*range(count), *reports, *members, *self.current}

    def _facts(
        self,
        island: int,
        received: Received | None,
        entry: MemberEntry | None,
        commits: list[SlotRecord],
        waiting: Mapping[Member, int],
    ) -> Facts:
        seen = self._seen[island]
        before = seen.received.report.summary if seen.received else Summary()
        is_heard = self._follow(seen, received, entry)
        if is_heard:
            self._unwatched_s.pop(island, None)
        summary = received.report.summary if received else Summary()
        merged = [record for record in commits if island in record.participants]
        self._measure(island, merged)
        if commits:
            seen.missed_at = -math.inf if merged else self._hub.now()
        # With gossip, the hub has no slots.
        is_merged = bool(merged) if self._hub.run.spec else summary.contributed != before.contributed
        is_spool = (
            entry.lease_s is not None
            if entry
            else TRANSPORTS.get(summary.transport, TransportTraits()).hub_files
        )
        interval_s, delay_s = _timing(summary.usual_interval_s(), self.cycles.get(island), is_spool)
        backlog_s = 0.0
        if entry and is_spool:
            # A mirror carries no heartbeats while it copies tensors, in either direction.
            nbytes = waiting.get(entry.member, 0) + self._hub.handshake.uploads.requested(entry.member)
            backlog_s = self._backlog_s(nbytes, interval_s + delay_s)
        facts = Facts("absent", is_heard, is_merged, interval_s, delay_s, backlog_s)
        # A new job may join before its first report arrives.
        holder = self._hub.membership.holder(island)
        is_new_job = holder is not None and holder.member.incarnation.rstrip("+") != summary.incarnation
        if entry is not None and (received is None or is_new_job):
            facts = replace(facts, activity=_activity_of_member(entry))
        elif received is not None:
            report = received.report
            unwatched_s = self._unwatched_s.get(island, 0.0)
            elapsed_s = summary.totals.t + report.quiet_s + unwatched_s
            left_s = None if summary.deadline is None else summary.deadline - elapsed_s
            facts = replace(
                facts,
                activity=_activity(
                    report, is_left_out=self._hub.now() - seen.missed_at < max(LEAST_S, interval_s)
                ),
                walltime_left_s=left_s,
                is_outdated=unwatched_s > LEAST_S,
                jobs_left=summary.jobs_left,
                is_paused=summary.is_chain_stopped,
                gave_up=summary.state == "stopped" and summary.unmerged_s is not None,
            )
        elif island in self.current:  # only an earlier hub has heard it
            facts = replace(facts, activity=self.current[island].facts.activity)
        if facts.activity in ("starting", "training") and entry and self._is_downloading(entry, interval_s):
            return replace(facts, activity="downloading")
        return facts

    def _follow(self, seen: Seen, received: Received | None, entry: MemberEntry | None) -> bool:
        """Update ``seen``, and return whether the island was heard.

        A member's first appearance does not count, because a restarted hub reads a spool's old files again.
        """
        is_heard = received is not seen.received
        if len({each.report.summary.incarnation for each in (received, seen.received) if each}) > 1:
            seen.merged_at = {}  # the time in the queue is no sync interval
        seen.received = received
        if entry is not None:
            if entry.member == seen.member:
                is_heard |= entry.heard > seen.heard
                seen.slot_at = self._hub.now() if entry.slot > seen.slot else seen.slot_at
            seen.member = entry.member
            seen.heard = entry.heard
            seen.slot = entry.slot
        return is_heard

    def _measure(self, island: int, merged: list[SlotRecord]) -> None:
        if not merged:
            return
        seen = self._seen[island]
        now = self._hub.now()
        fragments = self._hub.run.clock.fragments
        seen.cycle = seen.cycle or UsualDuration(CYCLES * fragments)
        for fragment in {record.slot % fragments for record in merged}:
            if fragment in seen.merged_at:
                seen.cycle.add(now - seen.merged_at[fragment])
                self.cycles = self.cycles | {island: seen.cycle.seconds}
            seen.merged_at[fragment] = now

    def _backlog_s(self, nbytes: int, cycle_s: float) -> float:
        """A link that keeps up carries a result of each fragment per cycle. Allow a spool half of that rate."""
        state = self._hub.run.state
        if not nbytes or state is None:
            return nbytes / SLOWEST_SPOOL
        sizes = {r.slot % len(state.states): r.nbytes for r in self._records.values() if r.nbytes}
        if not sizes:
            return nbytes / SLOWEST_SPOOL
        per_cycle = sum(sizes.values()) / len(sizes) * len(state.states)
        return 2 * cycle_s * max(0.0, nbytes / per_cycle - 1)

    def _is_downloading(self, entry: MemberEntry, interval_s: float) -> bool:
        """Whether an island reads a snapshot or catches up from the result log, which "decoupled" does while it trains."""
        hub = self._hub
        if (state := hub.run.state) is None or entry.lease_s is not None:
            return False
        lags = state.slot - entry.slot > 2 * len(state.states)
        moves = hub.now() - self._seen[entry.member.island].slot_at < max(CATCH_UP_S, interval_s)
        return (lags and moves) or hub.handshake.snapshots.is_read_by(entry.member)


def waiting_bytes(spools: Collection[Path], run_id: str) -> dict[Member, int]:
    """Return the bytes of the tensors that the hub has put in spools and that their islands have yet to read. Blocks."""
    found: dict[Member, int] = defaultdict(int)
    for spool in spools:
        with suppress(OSError):  # the spool's reader reports an unusable folder
            for path in folders(spool, run_id)[1].glob("*.bin"):
                if name := Name.parse(path.name):
                    found[name.member] += path.stat().st_size
    return found


def _timing(interval_s: float, cycle_s: float | None, is_spool: bool) -> tuple[float, float]:
    """Return an island's sync interval and its link's delay, given its own interval and the measured cycle, if any."""
    if not is_spool:
        return (UNMEASURED * interval_s if cycle_s is None else max(interval_s, cycle_s)), 0.0
    return interval_s, SPOOL_MERGE_S / DELAYS if cycle_s is None else max(0.0, cycle_s - interval_s)


def _activity(report: IslandReport, is_left_out: bool) -> Activity:
    """Return what an island did when it sent ``report``. A wait counts as unmerged time only if it ``is_left_out``."""
    summary = report.summary
    if summary.state in ("done", "failed"):
        return "ended"
    if summary.state == "stopped":
        return "stopped"
    if summary.state == "down" or report.alive is False:
        return "crashed"
    if summary.state == "healing":
        return "downloading"
    has_compiled = summary.interval_s > 0
    logged = summary.history.last()
    step_age_s = summary.totals.t + report.quiet_s - logged.t if logged else math.inf
    if has_compiled and step_age_s <= 2 * summary.interval_s + STEP_SLACK_S:
        return "training"
    if summary.state != "waiting":
        return "starting"
    if not is_left_out:
        return "waiting"
    return "training" if has_compiled else "starting"


def _activity_of_member(entry: MemberEntry) -> Activity:
    """Without a report, training cannot be told from a wait for other islands."""
    if entry.phase is Phase.LEFT:
        return "ended" if entry.why == "done" else "stopped"
    if entry.phase in (Phase.LOST, Phase.EVICTED):
        return "crashed"
    return "training" if entry.step_s else "waiting"
