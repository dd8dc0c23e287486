"""The syncer of Decoupled DiLoCo (arXiv 2604.21428), free of I/O.

The hub announces a slot when the run's progress makes it due, and merges it after a quorum and a grace window. A submission
waits at the hub for its fragment's next merge, even if the island has left, so a late delta is stale, not lost.
A submission is numbered by the first slot that could merge it. A slot's record lists the submissions it consumed as
``takers``; those that are not also ``participants`` were dropped.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from torchtitan_diloco.config.schema.semi_sync import DecoupledConfig
from torchtitan_diloco.hub.core.membership import MemberEntry, Phase
from torchtitan_diloco.hub.core.pacing import Pacing, grace_s, longest_grace_s
from torchtitan_diloco.hub.core.policy import HubContext, RoundPolicy, SlotFailure
from torchtitan_diloco.hub.core.submissions import Screened, Screening, Submission, Submissions
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.hub_protocol import Announcement, Consumed, Pending, Unknown, Withdrawn
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.history.lineage import MARK
from torchtitan_diloco.outer.outcome import IDLE, Cause
from torchtitan_diloco.outer.quorum import Header, Member, ParticipantSet, contested_claims
from torchtitan_diloco.outer.samples.leases import Leases

Script = Mapping[int, Collection[int]]
"""Slot -> islands whose submissions it consumes, from an event tape."""

FINAL_GRACE = 4.0  # multiple of the grace window for a fragment's last slot, after which a late delta is lost


@dataclass(slots=True)
class Round:
    """An announced slot, with the times of its announcement and its quorum."""

    slot: int
    began: float
    quorum_at: float | None = None


class QuorumRounds(RoundPolicy):
    """The hub opens the slots, and merges whichever deltas have arrived.

    A slot is announced, gets its quorum, waits out its grace window, and is closed for the merge. Slots close in order,
    and a fragment has at most one that is announced or merging. Used on the hub's event loop.
    """

    schedules = True

    def __init__(self, hub: HubContext, settings: Mapping[str, Any], script: Script | None = None) -> None:
        """Raises ValueError or TypeError for invalid settings."""
        super().__init__(hub)
        self._script = script
        defaults = asdict(DecoupledConfig())
        self._options = options = DecoupledConfig(
            **{key: settings.get(f"semi_sync.decoupled.{key}", value) for key, value in defaults.items()}
        )
        self._overlap = int(settings.get("semi_sync.overlap", 0))
        if min(options.quorum - 1, options.grace, options.staleness_discount, options.max_staleness) < 0:
            raise ValueError(f"semi_sync.decoupled is out of range: {options}")
        if bool(options.replay) != (script is not None):
            raise ValueError("semi_sync.decoupled.replay must be set for the hub and the islands alike")
        self.announced: list[Round] = []
        self.pacing = Pacing(self._hub)
        self.held_until = -math.inf  # while a due announcement waits for downloads
        self._inbox = Submissions()
        self._screening = Screening()
        self._started = hub.now()
        self._scheduled = 0  # the run's progress at the last ``advance``
        self._progressed = hub.now()  # when that last changed
        self._awaited: list[int] = []  # the islands that hold up the oldest slot, beyond any grace window
        self._arrivals_to_skip = 0
        self._oldest_bases: dict[int, tuple[int, ...]] = {}  # by island and fragment; see ``overtaken``
        self._presumed: dict[tuple[int, int], int] = {}  # island and number -> slot; see ``_presume_merged``

    # ---- requests --------------------------------------------------------------------------------------------------

    def announcement(self) -> dict[str, Any]:
        """Return the run's progress and the slots that accept deltas."""
        # The island that took the run this far may be gone, and no slot is due until another skips ahead. The latest
        # slot was announced one step before it was due.
        passed = self.last_valid_step() - 1 if self._run.state else 0
        return Announcement(max(self._progress, passed), [each.slot for each in self.announced]).to_json()

    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        """Accept a submission's header and return ``outcome``. Raises RequestError."""
        hub = self._hub
        is_new = self.outcome(member, header.slot)["status"] == "unknown"
        if is_new and not self._presume_merged(member, header):
            upload = None
            if header.finite and header.steps > 0:
                nbytes = self._run.nbytes(header.slot, header.moments)
                upload = self._run.backend.upload("payload", header.fragment, nbytes, member)
            version = self._state.states[header.fragment].version
            self._inbox.add(member, Submission(header, hub.now(), upload, version))
        return self.outcome(member, header.slot)

    def _presume_merged(self, member: Member, header: Header) -> bool:
        """Count a delta as merged if a hub that has since lost its receipts may have merged it. Return whether it did.

        That takes a slot of its fragment which neither this hub nor the island has seen, and samples that the run has
        committed. If another fragment has committed them instead, this one misses a delta, but none counts twice.
        """
        unseen = max(header.slot, self._membership[member].state["slot"])
        slot = unseen + (header.fragment - unseen) % len(self._state.states)
        if slot >= self._run.receipts_of(member.island).since:
            return False
        committed = self._state.committed_positions()
        has_new_samples = any(end > committed.get(name, 0) for name, end in header.positions.items())
        if has_new_samples or not self._is_usable(header):
            return False
        self._presumed[member.island, header.slot] = slot
        return True

    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        """Return the buffer for a submission's payload. Raises RequestError."""
        found = self._find(member, number)
        if found is None or found.upload is None:
            raise RequestError("gone", f"island {member.island} has no open submission for slot {number}")
        if nbytes not in (None, found.upload.nbytes):
            raise RequestError("malformed", f"the payload has {found.upload.nbytes} bytes, not {nbytes}")
        return found.upload

    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        """Report a submission as "unknown", "open", or "consumed" by a slot. Raises RequestError."""
        if (found := self._find(member, number)) is not None:
            # An island does not take a wait for others as a fault of its own.
            awaited = self._awaited if found.complete and member.island not in self._awaited else []
            return Pending("quorum", awaited, found.upload.missing() if found.upload else []).to_json()
        if record := self._run.receipts.consumer(member.island, number):
            return Consumed(
                record.slot, record.participants, record.outliers, record.discount_of(member.island)
            ).to_json()
        if (presumed := self._presumed.get((member.island, number))) is not None:
            return Consumed(presumed, (member.island,)).to_json()
        if any(slot.numbers.get(member.island) == number for slot in self._run.open.values()):
            return Pending("merge", [], []).to_json()
        return Unknown().to_json()

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        """Remove a submission unless its merge has begun. Raises RequestError."""
        if (found := self._find(member, number)) is None:
            return self.outcome(member, number)
        self._inbox.remove(member, found)
        return Withdrawn().to_json()

    def submissions(self, slot: int) -> dict[Member, Submission]:
        """Return the waiting submissions that a slot can consume."""
        return self._inbox.next_for(slot % len(self._state.states), slot)

    def _find(self, member: Member, number: int) -> Submission | None:
        return self._inbox.find(member, number % len(self._state.states), number)

    def drop(self, member: Member) -> None:
        """Discard a departed member's incomplete submissions. It sends them again if it reconnects."""
        self._inbox.discard(lambda sender, each: sender == member and not (each.upload and each.complete))

    def discard(self, island: int) -> None:
        """Discard all of an island's submissions."""
        self._inbox.discard(lambda sender, _: sender.island == island)
        self._oldest_bases.pop(island, None)
        self._presumed = {key: slot for key, slot in self._presumed.items() if key[0] != island}

    def overtaken(self, islands: Iterable[int]) -> None:
        """Drop the work that these islands began on older versions. The longer history may hold the same samples."""
        self._oldest_bases = dict.fromkeys(islands, tuple(held.version for held in self._state.states))
        self._presumed = {}

    def release(self, joiner: Member) -> bool:
        """Discard the submissions of the joiner's earlier incarnations, which it restores from its checkpoint.

        Returns False while one of them is being merged, since its receipt is not final.
        """

        def is_earlier(sender: Member) -> bool:
            return sender.island == joiner.island and sender != joiner

        self._membership[joiner].has_work |= self._inbox.discard(lambda sender, _: is_earlier(sender))
        return super().release(joiner)

    def finalized(self, record: SlotRecord) -> None:
        """Let an island that missed a merge advance the run by one more sync interval, until it takes part again.

        Without that limit, an island whose work is not being merged would use up the run's steps.
        """
        if record.status == "committed":
            self.pacing.committed(record)
            for island, entry in self._membership.members.items():
                if island not in record.participants and entry.limit is None:
                    entry.limit = entry.step + self._run.clock.every(record.slot)

    def resume(self) -> None:
        """Restart the schedule from a stored or adopted state."""
        self.announced = []
        self.pacing = Pacing(self._hub)

    # ---- scheduling ------------------------------------------------------------------------------------------------

    def advance(self) -> SlotFailure | None:
        """Announce the due slots, and open the oldest once it is ready to merge."""
        self._announce_due()
        for each in self.announced:
            if not self._has_quorum(each):
                each.quorum_at = None
            elif each.quorum_at is None:
                each.quorum_at = self._hub.now()
        missing = self._missing(self.announced[0].slot) if self.announced else ()
        self._arrivals_to_skip = sum(entry.lease_s is None for entry in missing) // 2 - 1
        is_held_up = bool(missing) and self._is_held_up(self.announced[0])
        self._awaited = [entry.member.island for entry in missing] if is_held_up else []
        deadline = self.deadline()
        if deadline is None or deadline > self._hub.now():
            return None
        oldest = self.announced.pop(0)
        self.pacing.passed("upload", oldest.slot, self._uploading(oldest.slot))
        return self._close(oldest.slot)

    def _is_held_up(self, round_: Round) -> bool:
        """Whether a slot may wait for its missing islands for as long as ``wait_s``."""
        lacks_quorum = round_.quorum_at is None and self._options.quorum > 1
        return lacks_quorum or self._is_final(round_.slot + self._run.clock.fragments)

    def is_ahead(self, entry: MemberEntry) -> bool:
        """Whether an island has taken the run further than ``advance`` has seen."""
        return entry.progress > self._scheduled

    def arrived(self) -> bool:
        """``advance`` visits every island, so it follows only each half of the missing deltas, and each of the last few."""
        self._arrivals_to_skip -= 1
        return self._arrivals_to_skip < 0

    def last_valid_step(self) -> int:
        return self._run.clock.due(self._state.slot - 1)

    def deadline(self) -> float | None:
        """Return when the oldest slot closes if nothing else arrives; None while it awaits its quorum or another merge."""
        hub = self._hub
        if self._run.open or not self.announced or (quorum_at := self.announced[0].quorum_at) is None:
            return None
        # After an outage every island holds a large delta. Merge them together, not in order of reconnection.
        recovered = self._started + hub.timeouts.lease_s * bool(hub.recovery.returning)
        waits = self._waits(self.announced[0], quorum_at) if self._script is None else ()
        return max([quorum_at, recovered, *waits])

    def _waits(self, round_: Round, quorum_at: float) -> Iterator[float]:
        """Yield the times until which a slot waits for the islands that are missing."""
        hub = self._hub
        options = self._options
        slot = round_.slot
        if not (missing := self._missing(slot)):
            return
        times = self._membership.step_times()
        every = self._run.clock.every(slot)
        longest_s = longest_grace_s(times, every)
        answer_s = self._answer_s(slot, times)
        # Work that would otherwise be wasted is worth a longer wait. The others train on, and are only merged less
        # often.
        rescue_s = max(options.max_staleness * every * min(times, default=0.0), hub.timeouts.lease_s)
        rescue_until = quorum_at + min(rescue_s, hub.timeouts.wait_s)
        if self._expects_more(slot):
            window_s = grace_s(times, quorum_at - round_.began, self._overlap, every)
            yield quorum_at + options.grace * window_s
            if self._carriers(slot):  # they must be merged together with those of the missing islands
                yield quorum_at + answer_s
            if self._is_final(slot):
                yield quorum_at + max(FINAL_GRACE * window_s, hub.timeouts.lease_s)
        # A delta that missed a fragment's last but one slot would take the place of the island's final one.
        # A spool island's heartbeats are too late to show whether it has begun to train.
        has_work = any(entry.has_work or entry.lease_s for entry in missing)
        if has_work and self._is_final(slot + self._run.clock.fragments):
            yield rescue_until
        # An upload is awaited while it makes progress and can finish in time. No slot follows a fragment's last one.
        for each in self.submissions(slot).values():
            if not each.complete and self._is_usable(each.header):
                limit = rescue_until if self._is_expiring(each) else quorum_at + options.grace * longest_s
                limit = math.inf if self._is_final(slot) else limit
                yield each.wait_until(hub.now(), limit, answer_s)
        if options.grace:
            yield self.pacing.wait_until("upload", slot, self._uploading(slot))

    def _uploading(self, slot: int) -> list[MemberEntry]:
        """List the islands whose usable delta for a slot is on its way."""
        waiting = self.submissions(slot).items()
        senders = {member for member, each in waiting if not each.complete and self._is_usable(each.header)}
        return [entry for entry in self._membership.alive() if entry.member in senders]

    def _is_expiring(self, submission: Submission) -> bool:
        """Whether another merge would make this delta too stale, or the one that accumulates during its upload."""
        most = self._options.max_staleness
        header = submission.header
        missed = self._state.states[header.fragment].version - submission.version
        return self._staleness(header) >= most or 2 * (missed + 1) >= most

    @property
    def _progress(self) -> int:
        return max((entry.progress for entry in self._membership.members.values()), default=0)

    def _is_final(self, slot: int) -> bool:
        """Whether a slot is the last of its fragment."""
        return slot >= self._run.clock.slots - len(self._state.states)

    def _announce_due(self) -> None:
        """Announce the slots that the run's progress has made due, at most one per fragment."""
        state = self._state
        clock = self._run.clock
        progress = self._progress
        if progress != self._scheduled:
            self._progressed = self._hub.now()
        self._scheduled = progress
        self.announced = [each for each in self.announced if state.slot <= each.slot < clock.slots]
        # Islands answer at their next step boundary, so announce one step ahead, except for the final slots.
        lead = int(progress + 1 < clock.steps)
        due = clock.reached(progress + lead)
        members = self._membership.alive()
        if self._is_stalled(members):
            # One more slot shows whether the work of the islands that may not advance the run can be merged.
            ahead = max((entry.step for entry in members), default=0)
            due = max(due, min(state.slot + 1, clock.reached(ahead)))
        while len(busy := [*self._run.open, *(each.slot for each in self.announced)]) < clock.fragments:
            slot = busy[-1] + 1 if busy else state.slot
            if self._script is not None:
                slot = min((s for s in self._script if s >= slot), default=clock.slots)
                due = clock.slots
            elif slot < due:  # skip the sync intervals that an outage or a slow link has missed
                missed_intervals = (due - 1 - slot) // clock.fragments
                latest = slot + missed_intervals * clock.fragments
                # A fragment's last two slots collect the islands' remaining work, so they are never skipped.
                slot = max(slot, min(latest, clock.slots - 2 * clock.fragments))
            is_fragment_busy = any((slot - other) % clock.fragments == 0 for other in busy)
            if slot >= due or is_fragment_busy:
                return
            lagging = self.pacing.lagging(clock.fragment_of(slot))
            # A tape fixes the slots, and after the last step the islands would wait idly.
            is_paced = self._script is None and due < clock.slots
            self.held_until = self.pacing.wait_until("download", slot, lagging) if is_paced else -math.inf
            if self._hub.now() < self.held_until:
                return
            self.pacing.passed("download", slot, lagging)
            self.announced.append(Round(slot, self._hub.now()))

    def _is_stalled(self, members: list[MemberEntry]) -> bool:
        """Whether no island may advance the run, or none of those that may has done so for a sync interval."""
        times = [entry.step_s for entry in members if entry.step_s and entry.progress == entry.step]
        if not times:
            return True
        interval_s = self._run.clock.every(self._state.slot) * min(times)
        return self._hub.now() - self._progressed > interval_s + self._hub.timeouts.lease_s

    def _complete(self, slot: int) -> dict[Member, Submission]:
        return {
            member: each
            for member, each in self.submissions(slot).items()
            if each.complete and (self._script is None or member.island in self._script[slot])
        }

    def _screen(self, slot: int) -> Screened:
        """Apply the guard to the submissions that a slot can consume. A delta waits for a peer for at most ``wait_s``."""
        complete = self._complete(slot)
        members = self._membership.members.values()
        usable = {
            m: each.header for m, each in self.submissions(slot).items() if self._is_usable(each.header)
        }
        training = {e.member for e in self._membership.alive() if e.step_s and self._script is None}
        outliers, deferred = self._screening.screen(
            ready={member: header for member, header in usable.items() if member in complete},
            arriving={member: header for member, header in usable.items() if member not in complete},
            present={entry.member for entry in members},
            training=training - complete.keys() if self._is_final(slot) else training,
        )
        oldest = self._hub.now() - self._hub.timeouts.wait_s
        return Screened(outliers, {member for member in deferred if complete[member].received > oldest})

    def _missing(self, slot: int) -> list[MemberEntry]:
        """List the live members without a complete submission. A joiner counts once it has a step time, or near the end."""
        complete = self._complete(slot)
        counts_all = self._is_final(slot + len(self._state.states))
        # An island that has rejoined after an outage has yet to report its step time again.
        counts_all |= any(each.header.is_carried for each in complete.values())
        members = self._membership.alive()
        return [entry for entry in members if (entry.step_s or counts_all) and entry.member not in complete]

    def _expects_more(self, slot: int) -> bool:
        """Whether an island may answer soon. A spool round trip takes longer than any grace window."""
        return any(entry.lease_s is None for entry in self._missing(slot))

    def _has_quorum(self, round_: Round) -> bool:
        """Whether a slot's grace window may begin. The quorum is waived if no island is missing, and after ``wait_s``."""
        complete = self._complete(round_.slot)
        if self._script is not None:
            # An island that was admitted after a merge would begin at a later step than its tape.
            has_joiners = bool(self._membership.alive(Phase.JOINING))
            return len(complete) == len(self._script[round_.slot]) and not has_joiners
        if not complete:
            return False
        outliers, deferred = self._screen(round_.slot)
        is_overdue = self._hub.now() - round_.began >= self._hub.timeouts.wait_s
        if is_overdue or not self._missing(round_.slot):
            return bool(complete.keys() - deferred)
        doubted = deferred | {member for member in outliers if _rejects(complete[member].header)}
        trusted = [each for member, each in complete.items() if member not in doubted]
        counted = [each for each in trusted if self._is_usable(each.header) or not each.header.steps]
        if not counted:
            return self._drops_stale(round_, trusted)
        if len(counted) < self._options.quorum:
            return False
        # A delta left over from an earlier slot must not start the grace window before the others could answer. Its
        # island cannot send another, so one that hangs must not hold it up for longer either.
        if any(each.received >= round_.began for each in counted):
            return True
        return self._is_answer_late(round_) or not self._expects_more(round_.slot)

    def _drops_stale(self, round_: Round, unusable: list[Submission]) -> bool:
        """Whether to close a slot with nothing to merge, so that an island with a too stale delta can send a fresh one.

        A delta that is not finite does not count, since a broken island would use up the slots of one that pauses.
        """
        most = self._options.max_staleness
        has_stale = any(self._staleness(each.header) > most for each in unusable)
        is_silent = self._expects_more(round_.slot) and not self._uploading(round_.slot)
        return has_stale and is_silent and self._is_answer_late(round_)

    def _is_answer_late(self, round_: Round) -> bool:
        answer_s = self._answer_s(round_.slot, self._membership.step_times())
        return self._hub.now() - round_.began >= answer_s

    def _answer_s(self, slot: int, step_times: list[float]) -> float:
        """Return the longest time in which a healthy island is expected to answer a slot."""
        longest_s = longest_grace_s(step_times, self._run.clock.every(slot))
        return max(longest_s, self._hub.timeouts.lease_s)

    # ---- selecting participants ------------------------------------------------------------------------------------

    def _staleness(self, header: Header) -> int:
        """Return the number of the fragment's merges since the anchor on which a delta is based."""
        return self._state.states[header.fragment].version - header.version

    def _carriers(self, slot: int) -> set[Member]:
        """Return the members whose complete delta for a slot carries an outage that the whole run has had.

        Such a delta has at most missed the merge of the short ones that were in flight when the outage began. A staler
        one was cut off alone, or comes after the others' long deltas, and gets its discount instead.
        """
        marked = {m: each.header for m, each in self._complete(slot).items() if each.header.is_carried}
        if not marked:
            return set()
        fragments = len(self._state.states)
        records = (record for number, record in sorted(self._run.records.items()) if record.participants)
        merges = [record for record in records if (slot - record.slot) % fragments == 0]
        most = 0 if merges and merges[-1].is_carried else 1
        return {
            m for m, header in marked.items() if self._is_usable(header) and self._staleness(header) <= most
        }

    def _early_carriers(self, slot: int) -> set[Member]:
        """Return the carriers that wait for the fragment's next slot, because this one has another island's short delta.

        That island's long delta is next in its queue. If it came a slot after theirs, it would repeat their progress.
        """
        carriers = self._carriers(slot)
        headers = {member: each.header for member, each in self._complete(slot).items()}
        has_short = any(self._is_usable(header) and not header.is_carried for header in headers.values())
        # A stale delta has waited once, and a fragment's last slot is kept for the islands' final deltas.
        is_too_late = self._is_final(slot + len(self._state.states))
        is_too_late |= any(self._staleness(headers[member]) for member in carriers)
        return carriers if has_short and not is_too_late and self._script is None else set()

    def _is_usable(self, header: Header) -> bool:
        """Whether a delta has finite work on a recent anchor of this history.

        The discount would leave a staler one so little weight that its samples are better read again.
        """
        held = self._state.states[header.fragment]
        same_history = header.version == 0 or header.lineage[:MARK] in held.trail
        recent = 0 <= self._staleness(header) <= self._options.max_staleness
        if bases := self._oldest_bases.get(header.island):
            recent &= header.version >= bases[header.fragment]
        if header.restored_at is not None and self._staleness(header):
            # The hub has since adopted slots without their receipts, and one of them may have merged this progress.
            recent &= self._run.receipts_of(header.island).since <= header.restored_at
        has_work = header.finite and header.steps > 0 and header.tokens > 0
        return has_work and same_history and recent

    def _close(self, number: int) -> SlotFailure | None:
        """Consume the complete submissions and start their merge, or fail the slot if none is usable."""
        slot = self._run.open_slot(number)
        outliers, deferred = self._screen(number)
        deferred |= self._early_carriers(number)
        carriers = self._carriers(number)
        complete = {member: each for member, each in self._complete(number).items() if member not in deferred}
        usable = {m.island: each.header for m, each in complete.items() if self._is_usable(each.header)}
        contested = sorted(contested_claims(usable, self._state.leases or Leases(), self._state.positions))
        for member, each in complete.items():
            self._inbox.remove(member, each)
            # A dropped delta gets a receipt too, or its island would send it again.
            slot.numbers[member.island] = each.header.slot
            is_carried = member in carriers
            slot.headers[member] = replace(self._without_settled_samples(each.header), is_carried=is_carried)
            is_rejected = member in outliers and _rejects(each.header)
            if member.island in contested or is_rejected:
                continue
            if each.upload is not None and self._is_usable(each.header):
                # An outlier that is only reported is merged, but must not become the measure of later deltas.
                if member not in outliers:
                    self._screening.merged(member, each.header)
                slot.uploads[member] = each.upload
                staleness = 0 if is_carried else self._staleness(each.header)
                slot.factors[member.island] = self._options.discount(staleness)
        headers = slot.by_island()
        asked = {name: changes for header in headers.values() for name, changes in header.asked.items()}
        dropped = tuple(island for island in headers if island not in slot.factors)
        found = {member.island: why for member, why in outliers.items()}
        slot.participants = ParticipantSet(
            tuple(slot.factors), dropped, behind=(), contested=tuple(contested), asked=asked, outliers=found
        )
        # An island without steps has no work that could still be dropped.
        idle = [island for island, header in headers.items() if not header.steps]
        self._membership.lift_limits(idle, number, len(self._state.states))
        if slot.factors:
            return None
        worked = any(header.steps for header in headers.values())
        if not worked:
            cause = IDLE
        elif found:
            cause = Cause.of_outliers(found)
        elif contested:
            cause = Cause(f"islands {contested} have read samples that are leased to others")
        else:
            cause = Cause("every delta is too stale or not finite")
        return SlotFailure(slot, dropped, cause)

    def _without_settled_samples(self, header: Header) -> Header:
        """Remove the read positions that slots of other fragments have passed since the header was written."""

        def ahead(positions: Mapping[str, int]) -> dict[str, int]:
            return {name: end for name, end in positions.items() if end > self._state.positions.get(name, 0)}

        return replace(header, positions=ahead(header.positions), skipped=ahead(header.skipped))


def _rejects(header: Header) -> bool:
    """Whether the sender wants this delta left out if it is an outlier."""
    return header.guard is not None and header.guard.mode == "reject"
