"""The hub's state machine, free of I/O: membership, slot headers and slot outcomes.

A slot opens with its first header. Participants are selected once every member has sent a header. Slots are merged in
order, when their payloads are complete. The hub's commit is final: islands poll for the outcome, and an island that misses
a commit heals from the hub's state.

With method "decoupled", ``QuorumRounds`` schedules the slots instead and opens each one only to merge it.

Requests are idempotent. They may arrive twice, late, or again after a hub restart.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
import torch

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.membership import MemberEntry, Membership, Phase
from torchtitan_diloco.hub.core.receipts import ReceiptLog
from torchtitan_diloco.hub.core.recovery import RETURN_S, Recovery, apply_commit, later, replay_log
from torchtitan_diloco.hub.core.rounds import QuorumRounds, Script
from torchtitan_diloco.hub.core.slot import MergeJob, OpenSlot
from torchtitan_diloco.hub.core.state_transfer import PinnedSnapshots, StateUploads
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.storage.offload import Holder, Offloader
from torchtitan_diloco.hub.storage.policy import DiskPolicy
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultLog
from torchtitan_diloco.hub.storage.store import NoStore, Snapshot, Store
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import Hello, RunSpec, SlotRecord
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.outer.amendments import amended
from torchtitan_diloco.outer.outcome import NOT_FINITE
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.receipts import Receipts
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, is_over, keeps_own

REMEMBERED = 256  # slot outcomes retained for late requests


class Hub:
    """Coordinator of one run. Not thread-safe. All calls are fast except ``MergeJob.run``, which needs no lock."""

    def __init__(
        self, rules: Timeouts, store: Store | None = None, now: Callable[[], float] = time.monotonic,
        workshop: MergeBackend | None = None, log: ResultLog | None = None, script: Script | None = None,
        disk: DiskPolicy | None = None,
    ) -> None:  # fmt: skip
        self.rules, self.now, self.workshop = rules, now, workshop or MergeBackend()
        self.store: Store = store or NoStore()
        self.seats = Membership(rules.lease_s, rules.hang_s, now, self.store.succession)
        self.terms: RunSpec | None = None
        self.state: OuterState | None = None
        self.open: dict[int, OpenSlot] = {}
        self.records: dict[int, SlotRecord] = {}
        self.receipts = ReceiptLog()
        self.payloads: dict[int, torch.Tensor] = {}
        """The encoded results that some member may still fetch, by slot."""
        self.log, self._script = log or ResultLog(), script
        self.rounds: QuorumRounds | None = None
        self.shelf = PinnedSnapshots(now)
        self.uploads = StateUploads(self.workshop)
        self._withdrawn: set[tuple[int, Member]] = set()
        self._disk, self._offloader = disk or DiskPolicy(), Offloader(self.store.offload)
        self._saved_key, self._saved_at = "", now()
        self._gathering = False  # a stored run waits for its islands, see ``Timeouts.resume_together``
        self._start_step = 0  # run progress at which the initial members begin
        stored = self.store.load()
        self.log.open(self.workshop.result_files())
        if stored is not None:
            self._merger = self.workshop.merger(stored.terms)
            self._merger.restore(dict(stored.residuals))
            self._saved_key = state_key(stored.state.describe())
            replay_log(stored, self.log, self.workshop, self._merger)
        self._recovery = Recovery(
            now, rules.wait_s, rules.lease_s + RETURN_S
        )  # its timeouts start after loading
        if stored is not None:
            self.terms, self.state = stored.terms, stored.state
            self.records = {record.slot: record for record in stored.records}
            self._recovery.begin(stored)
            self._rebuild_receipts()
            self.rounds = self._rounds_for(stored.terms)
            if self.rounds:
                self._recovery.hurry()
            if rules.resume_together:
                self._gathering = True
                for island in stored.members:  # none of them is still training
                    self._recovery.back(island)

    def _rebuild_receipts(self) -> None:
        """Keep the receipts of the slots that the state includes."""
        assert self.state is not None
        records = [record for record in self._stored_records() if record.slot < self.state.slot]
        self.receipts = ReceiptLog(len(self.state.states), records)

    def _stored_records(self) -> list[SlotRecord]:
        return [record for _, record in sorted((self.receipts.records() | self.records).items())]

    def _rounds_for(self, terms: RunSpec) -> QuorumRounds | None:
        if not method_traits(terms.settings["semi_sync.method"]).hub_clock:
            return None
        return QuorumRounds(self, terms.settings, self._script)

    @property
    def slots(self) -> "Hub | QuorumRounds":
        """The handler of ``announce``, ``upload``, ``outcome`` and ``withdraw`` for the run's method."""
        return self.rounds or self

    @property
    def is_recovering(self) -> bool:
        """Whether islands have yet to reconnect after a hub restart."""
        return bool(self._recovery.returning)

    # ---- membership ------------------------------------------------------------------------------------------------

    def join(self, hello: Hello) -> dict[str, Any]:
        """Advance the join handshake. The island repeats the request until the status is "take", then calls ``admit``.

        The status is "wait" (see ``why``), "upload" (send the missing tensors) or "take" (load the described state). Raises
        RequestError.
        """
        self._check_settings(hello)
        entry = self.seats.take(hello.member)
        if isinstance(entry, str):
            return {"status": "wait", "why": entry}
        if entry.phase is Phase.MEMBER:  # duplicate request
            return self._offer_state(entry)
        entry.limit = 0 if self._ran_ahead(hello) else None
        entry.state, entry.step, entry.offered = hello.state, hello.step, False
        if self.rounds and not self.rounds.release(hello.member):
            return {"status": "wait", "why": "the merge of a delta that this island sent before it restarted"}
        entry.overdue = entry.overdue or hello.overdue
        if owed := self.uploads.owed(hello.member, hello.terms.sizes):
            return {"status": "upload", "missing": owed}
        try:
            if self.state is None:
                return self._bootstrap(entry)
            if not self.seats.members and not self.open:
                return self._resume(entry)
            if keeps_own(entry.state, self.state.describe(), self.clock):
                return self._overtake(entry)
        except RequestError as refusal:
            self._drop(self.seats.leave(hello.member, str(refusal)))
            raise
        return self._offer_state(entry)

    def _ran_ahead(self, hello: Hello) -> bool:
        """Whether a joiner has trained past the run on an outdated anchor, so that its steps may not count."""
        if self.terms is None or self.state is None or not later(self.state.describe(), hello.state):
            return False
        if self.rounds:
            return hello.step > self.clock.due(self.state.slot - 1)
        return hello.step > self.clock.due(self.state.slot) + self.terms.overlap

    def admit(self, member: Member, slot: int, warming: bool = False) -> dict[str, Any]:
        """Admit an island whose state has ``slot`` as its next slot. Idempotent. Raises RequestError.

        Returns the step to resume from, the islands present, and whether the others are already training.
        A ``warming`` island has not compiled yet, so islands that are already training do not wait for it.
        """
        entry = self.seats[member]
        self.shelf.done(member)
        if entry.phase is not Phase.MEMBER:
            if not entry.offered:
                raise RequestError(
                    "stranger", f"island {member.island} has not been offered the run's state yet"
                )
            entry.phase = Phase.MEMBER
            if self._recovery.back(member.island):
                entry.first = slot
            elif not entry.founder:
                entry.first = max([slot, *(s + 1 for s in self.open)])
                entry.warming = warming
                entry.late = any(other.stepped is not None for other in self.seats.members.values())
        elif entry.warming and not warming and slot > entry.first:
            entry.warming = entry.excused = False  # it has compiled and caught up
        entry.slot = max(entry.slot, slot)
        self.uploads.drop(member)
        self.seats.hear(member, 0.0)
        return {"step": self._step_for(entry), "present": self._members(), "late": not entry.founder}

    def beat(
        self, member: Member, step: int, slot: int, idle_s: float, step_s: float = 0.0
    ) -> dict[str, Any]:
        """Record a heartbeat with the island's run step and the next slot of its state. Raises RequestError.

        Returns "member" (whether the island is admitted) and "settling" (whether slots wait for islands to reconnect after
        a hub restart).
        """
        entry = self.seats.hear(member, idle_s)
        entry.moved(step, self.now())
        entry.step_s = step_s
        entry.slot = max(entry.slot, slot)
        self._prune()
        return {"member": entry.phase is Phase.MEMBER, "settling": self.is_recovering}

    def leave(self, member: Member, reason: str) -> None:
        """Remove an island, so that slots no longer wait for it. Raises RequestError."""
        self._drop(self.seats.leave(member, reason))

    def evict(self, island: int) -> None:
        """Remove an island and bar its current incarnation from rejoining. Raises RequestError."""
        self._drop(self.seats.evict(island))
        if self.rounds:
            self.rounds.discard(island)

    def tick(self) -> list[MemberEntry]:
        """Apply timeouts and return the members that were dropped."""
        stuck = self.uploads.stuck(self.open, self.seats, self.now(), self.rules.wait_s)
        lost = [*self.seats.expired(), *stuck]
        for entry in lost:
            self._drop(entry)
        self._advance_oldest_slot()
        self.shelf.tidy()
        self.make_room()
        return lost

    def _check_settings(self, hello: Hello) -> None:
        terms = hello.terms
        if self.terms is None or (self.state is None and self.seats.only(hello.member)):
            # Before bootstrap, a sole island may restart with different settings.
            if terms != self.terms:
                try:
                    self._merger, self.rounds = self.workshop.merger(terms), self._rounds_for(terms)
                except (ValueError, TypeError, ArithmeticError) as error:
                    raise RequestError("malformed", f"invalid merge settings: {error}") from None
                self.terms = terms
            return
        if why := self.terms.disagreement(terms, amended(self.state.amendments) if self.state else ()):
            if self.state is None or not self.seats.only(hello.member):
                raise RequestError("refused", why)
            self._amend(hello, why)

    def _amend(self, hello: Hello, why: str) -> None:
        """Amend a stopped run with this island's settings."""
        assert self.terms is not None and self.state is not None
        state, terms = hello.taken_over(self.terms, self.state, self._recovery.returning, why), hello.terms
        residuals = self._merger.residuals()
        self._merger = self.workshop.merger(terms)
        with suppress(ValueError):  # residuals of a different codec are discarded
            self._merger.restore(residuals)
        self.terms, self.state, self.rounds = terms, state, self._rounds_for(terms)
        self.log.clear()  # its results may have another codec
        self._save(at_once=True)

    def _bootstrap(self, entry: MemberEntry) -> dict[str, Any]:
        """Bootstrap the run from the island with the longest history, once enough islands have joined."""
        assert self.terms is not None
        first = self.seats.founder(self.terms.islands, self.terms.found)
        if first is None:
            return self._wait_for_islands()
        if first is not entry:
            return self._wait_for_upload(f"island {first.member.island} to upload the run's state")
        return self._adopt(entry)

    def _wait_for_islands(self) -> dict[str, Any]:
        assert self.terms is not None
        here = self.seats.of(Phase.JOINING)
        why = (
            f"{self.terms.islands} islands; islands present: {', '.join(str(s.member.island) for s in here)}"
        )
        return {"status": "wait", "why": why, "founders": len(here)}

    def _wait_for_upload(self, why: str) -> dict[str, Any]:
        """The waiting island restarts its timeout whenever ``uploaded`` grows."""
        return {"status": "wait", "why": why, "uploaded": self.uploads.received}

    def _start_together(self) -> None:
        """Make the joining islands initial members: the next slot waits for each of them, and none skips a step."""
        assert self.state is not None
        seats = self.seats.of(Phase.JOINING)
        for entry in seats:
            entry.founder, entry.first = True, self.state.slot
        current = [entry.step for entry in seats if entry.state["slot"] == self.state.slot]
        self._start_step = max(current, default=0) or self.step
        self._gathering = False

    def _is_starting(self, entry: MemberEntry) -> bool:
        """Whether the island is an initial member whose first slot has not ended."""
        return entry.founder and self.state is not None and self.state.slot <= entry.first

    def _resume(self, entry: MemberEntry) -> dict[str, Any]:
        """Handle a join while no island is training. An island may hold newer state than the hub."""
        assert self.state is not None and self.terms is not None
        mine = self.state.describe()
        joining = [] if is_over(mine, self.clock) else self.seats.of(Phase.JOINING)
        holders = [each.member.island for each in joining if later(each.state, mine)]
        if entry.member.island in holders:
            return self._adopt(entry)
        if holders:
            return self._wait_for_upload(f"islands {holders} to upload their newer state")
        if self._gathering and joining and self.seats.founder(self.terms.islands, self.terms.found) is None:
            return self._wait_for_islands()
        if awaited := self._recovery.awaits(self.state, entry.member.island):
            return {"status": "wait", "why": f"islands {awaited}, which may hold later state"}
        # Committed slots that no island applied can be repeated.
        self.records = {s: r for s, r in self.records.items() if s < self.state.slot}
        self._rebuild_receipts()
        if self.rounds:
            self.rounds.resume()
        if self._gathering:
            self._start_together()
        return self._offer_state(entry)

    def _overtake(self, entry: MemberEntry) -> dict[str, Any]:
        """Adopt the island's longer history after the run restarted from older state. The other islands then heal."""
        if any(slot.merging for slot in self.open.values()):
            return {
                "status": "wait",
                "why": "a merge to finish before the hub adopts this island's longer history",
            }
        reply = self._adopt(entry)
        if reply["status"] != "upload":
            self.open.clear()  # requests for these slots now return "behind"
        return reply

    def _adopt(self, entry: MemberEntry) -> dict[str, Any]:
        """Adopt the island's state where its history is longer, requesting any missing tensors."""
        assert self.terms is not None
        founding = self.state is None
        state = self.state or self.terms.blank()
        before = [held.lineage for held in state.states]
        if missing := self.uploads.adopt(entry.member, state, entry.state, founding):
            return {"status": "upload", "missing": missing}
        if founding:
            self._merger = self.workshop.merger(self.terms)
        for i, (held, old) in enumerate(zip(state.states, before, strict=True)):
            if held.lineage != old:  # the error-feedback residual of the adopted history is unknown
                self._merger.reset(i)
        self.state = state
        if founding:
            self._start_together()
        self._save()
        return self._resume(entry)

    def _save(self, at_once: bool = False) -> None:
        assert self.terms is not None and self.state is not None
        if interval_s := self._disk.save_interval_s:
            is_due = at_once or self.now() - self._saved_at >= interval_s
            if not is_due and self.log.backs(self._saved_key, self.state):
                return
            self._saved_key, self._saved_at = state_key(self.state.describe()), self.now()
        what = self.terms, self.state.copy(), self._stored_records(), self._merger.residuals()
        self.store.save(Snapshot(*what), at_once or interval_s > 0)

    def make_room(self) -> bool:
        """Return whether the write backlog allows another merge. If not, start moving state transfers to disk.

        The backlog consists of the tensors outside the current state that a save, the log or a transfer keeps in memory.
        """
        if self.state is None:
            return True
        current = {id(tensor) for tensor in (self.state.tensors() | self._merger.residuals()).values()}
        holders: list[Holder] = [*self.shelf.pins(), *self.uploads.complete()]
        holders = [h for h in holders if id(h.data) not in current and not self._offloader.is_done(h)]
        held = [*self.store.unwritten(), *self.log.unwritten(), *(holder.data for holder in holders)]
        if sum({id(t): t.nbytes for t in held if id(t) not in current}.values()) <= self._disk.backlog_bytes:
            return True
        for holder in holders:
            self._offloader.start(holder)
        return False

    def finish(self) -> None:
        """Save all state at a clean shutdown. Raises Fenced."""
        if self.state is not None:
            self._save(at_once=True)

    def bring(self, member: Member, name: str) -> Upload:
        """Return the buffer for a state tensor that ``join`` requested. Raises RequestError."""
        return self.uploads.of(self.seats[member].member, name)

    def _offer_state(self, entry: MemberEntry) -> dict[str, Any]:
        entry.offered = True
        return {"status": "take"} | self.shelve(entry.member)

    def shelve(self, member: Member) -> dict[str, Any]:
        """Pin and describe the current state; ``shelf`` serves its tensors by key. Raises RequestError.

        "settled" is true if no open slot excludes this island, so it need not reload the state before its first slot.
        """
        entry = self.seats[member]
        if not entry.offered:
            raise RequestError("stranger", f"island {member.island} has not been offered the run's state yet")
        assert self.state is not None
        since = min([self.state.slot, *self.records, *self.receipts.records()])
        return {
            "receipts": msgspec.to_builtins(Receipts(since, self.receipts.of(member.island))),
            "settled": not any(number < entry.first for number in self.open),
            "log": True,  # release 0.1 has no result log
            "key": self.shelf.put(self.state, member),
            "state": self.state.describe(),
            "tensors": sorted(self.state.tensors()),
            "step": self._start_step
            if entry.phase is Phase.JOINING and self._is_starting(entry)
            else self.step,
            "present": self._members(),
        }

    @property
    def step(self) -> int:
        """The run step of the most advanced island."""
        seats = self.seats.of(Phase.MEMBER) + self.seats.of(Phase.JOINING)
        # The islands present before a hub restart may be gone.
        slots = self.clock.due(self.state.slot - 1) if self.terms and self.state else 0
        return max([slots, *(entry.progress for entry in seats)])

    @property
    def clock(self) -> SlotClock:
        assert self.terms is not None
        return self.terms.clock().amended(self.state.amendments if self.state else ())

    def _step_for(self, entry: MemberEntry) -> int:
        """Choose a joiner's start step: level with the others, so that they do not wait, but before its first slot."""
        if entry.founder:
            return self._start_step if self._is_starting(entry) else self.step
        now = max((each.expected(self.now()) for each in self.seats.members.values()), default=0)
        return max(self.step, min(now, self.clock.due(entry.first) - 1))

    def _members(self) -> list[int]:
        starting = {entry.member.island for entry in self.seats.of(Phase.JOINING) if self._is_starting(entry)}
        return sorted(self.seats.members.keys() | self._recovery.returning | starting)

    def _drop(self, entry: MemberEntry) -> None:
        self.uploads.drop(entry.member)
        self._recovery.back(entry.member.island)
        if self.rounds:
            self.rounds.drop(entry.member)
        for slot in self.open.values():
            slot.drop(entry.member)
        self.open = {number: slot for number, slot in self.open.items() if slot.headers or slot.merging}
        self._prune()
        self._advance_oldest_slot()

    # ---- slots -----------------------------------------------------------------------------------------------------

    def check_header(self, member: Member, header: Header) -> MemberEntry:
        """Return the sender's entry. Raises RequestError if the header does not fit the sender or the run."""
        entry = self.admitted(member)
        assert self.state is not None
        if header.island != member.island:
            raise RequestError("malformed", f"the header belongs to island {header.island}")
        if not 0 <= header.slot < (slots := self.clock.slots):
            raise RequestError("malformed", f"the run has {slots} slots; slot {header.slot} is out of range")
        if header.fragment != header.slot % len(self.state.states):
            raise RequestError(
                "malformed", f"slot {header.slot} does not exchange fragment {header.fragment}"
            )
        return entry

    def nbytes(self, number: int) -> int:
        """Return the size of a contribution to a slot."""
        return sum(self._merger.sizes(self.clock.fragment_of(number), number))

    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        """Record an island's slot header and return ``outcome``. Raises RequestError."""
        entry = self.check_header(member, header)
        assert self.state is not None
        self._withdrawn.discard((header.slot, member))
        if not entry.warming or header.slot >= self.state.slot:  # otherwise it catches up first
            entry.warming = entry.excused = False
        if header.slot >= self.state.slot and header.slot not in self.records:
            slot = self.open.setdefault(header.slot, OpenSlot(header.slot, header.fragment, self.now()))
            if slot.roll is None:
                slot.hear(member, header)
                self._advance_oldest_slot()
        return self.outcome(entry.member, header.slot)

    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        """Return the buffer for a contribution of ``nbytes`` bytes. Raises RequestError if the slot does not accept it."""
        self.admitted(member)
        slot = self.open.get(number)
        if slot is None or slot.merging or member not in slot.headers:
            raise RequestError("gone", f"slot {number} does not accept a payload from island {member.island}")
        expected = self.nbytes(number)
        if nbytes not in (None, expected):
            raise RequestError("malformed", f"a payload of slot {number} has {expected} bytes, not {nbytes}")
        if member not in slot.uploads:
            slot.uploads[member] = self.workshop.upload("payload", slot.fragment, expected, member)
        return slot.uploads[member]

    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        """Return a slot's outcome or progress for this island. Raises RequestError.

        The status is "committed" or "failed" (with the fields of a ``SlotRecord``), "behind" (the island must heal),
        "withdrawn", "unknown" (no header from this island) or "open" (with the phase, the awaited islands and the missing
        byte ranges of this island's payload).
        """
        self.admitted(member)
        assert self.state is not None
        record, slot = self.records.get(number), self.open.get(number)
        if record is not None:
            if member.island in record.takers:
                return record.to_json()
            return {"status": "behind", "reason": "the slot was settled without this island"}
        if (number, member) in self._withdrawn:
            return {"status": "withdrawn"}
        if number < self.state.slot:
            return {"status": "behind", "reason": "the run is past the slot"}
        if slot is None:
            return {"status": "unknown"}
        return slot.standing(member, self._missing_headers(slot), self.nbytes(number))

    def payload(self, member: Member, number: int) -> torch.Tensor:
        """The encoded merged delta of a committed slot. Raises RequestError."""
        self.admitted(member)
        if number not in self.payloads:
            raise RequestError("gone", f"the result of slot {number} is no longer held")
        return self.payloads[number]

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        """Withdraw the island from a slot unless the merge has begun, and return ``outcome``. Raises RequestError."""
        self.admitted(member)
        slot = self.open.get(number)
        if slot is not None and not slot.merging:
            slot.headers.pop(member, None)
            slot.uploads.pop(member, None)
            slot.roll = None
            self._withdrawn.add((number, member))
            if not slot.headers:
                del self.open[number]
            self._advance_oldest_slot()
        return self.outcome(member, number)

    def admitted(self, member: Member) -> MemberEntry:
        """Return the entry of an admitted member. Raises RequestError."""
        entry = self.seats[member]
        if entry.phase is not Phase.MEMBER:
            raise RequestError("stranger", f"island {member.island} has not been admitted")
        return entry

    def _missing_headers(self, slot: OpenSlot) -> list[int]:
        """List islands whose header is awaited. One that withdrew counts until it leaves: the others may be stopping too."""
        heard = {member.island for member in slot.headers}
        return sorted((self._recovery.returning | set(self.seats.awaited(slot.slot))) - heard)

    def _advance_oldest_slot(self) -> None:
        """Select participants for the oldest open slot once all headers are in or overdue. Slots are finalized in order."""
        slot = self.open.get(min(self.open, default=-1))
        if slot is None or slot.roll is not None:
            return
        self.seats.excuse(self.seats.compiling(self._missing_headers(slot), self.now() - slot.began))
        unheard = self._missing_headers(slot)
        every = self.clock.every(slot.slot)
        patience_s = self.rules.patience_s(self.seats.window_s(unheard, every))
        if unheard and self.now() - slot.began >= patience_s:
            self.seats.excuse(unheard)
            unheard = []
        if not unheard:
            self._select_participants(slot)

    def _select_participants(self, slot: OpenSlot) -> None:
        assert self.state is not None and self.terms is not None
        weight = self.terms.settings["semi_sync.merge.weight"]
        current, reason = slot.call(self.state.states[slot.fragment], weight)
        if reason:
            self.fail(slot, current, reason)

    def take_job(self) -> MergeJob | None:
        """Return the next merge if its payloads are complete. The caller runs the job and passes it to ``done``."""
        if self.rounds:
            self.rounds.advance()
        if self.state is None or not self.open or any(slot.merging for slot in self.open.values()):
            return None
        slot = self.open[min(self.open)]
        if slot.roll is None or slot.uploading():
            return None
        slot.merging = True
        contributions = slot.take()
        return self.workshop.job(slot.slot, slot.fragment, contributions, self._merger, self.state)

    def done(self, job: MergeJob) -> None:
        """Commit a finished merge."""
        slot = self.open[job.slot]
        assert slot.roll is not None and job.advance is not None and job.payload is not None
        assert self.state is not None and self.terms is not None
        if not job.advance.finite:
            self._merger.settle(job.fragment, job.slot, committed=False)
            self.fail(slot, slot.roll.members, NOT_FINITE)
            return
        record = slot.committed(job, tuple(sorted(self.seats.members)))
        self._merger.settle(job.fragment, job.slot, committed=True)
        # Persist the commit before publishing it, so that a crash cannot produce a version twice.
        self.store.commit(record, self._members())
        parent = state_key(self.state.describe())
        apply_commit(self.state, record, job.advance)
        self.payloads[record.slot] = job.payload
        self._finalize(slot, record, parent)
        self._save()

    def fail(self, slot: OpenSlot, takers: tuple[int, ...], reason: str) -> None:
        """Finalize a slot without changing the anchor."""
        assert self.state is not None
        record = SlotRecord(slot.slot, "failed", takers=takers, reason=reason, numbers=slot.numbers)
        self.store.commit(record, self._members())
        parent = state_key(self.state.describe())
        self.state.fail(record.slot)
        self._finalize(slot, record, parent)

    def results(self, member: Member, start: str, end: str = "") -> list[LogEntry] | None:
        """Return the log from state ``start`` to ``end`` (default: the newest); None if incomplete. Raises RequestError."""
        if not self.seats[member].offered or self.state is None:
            raise RequestError("stranger", f"island {member.island} has not been offered the run's state yet")
        return self.log.between(start, end or state_key(self.state.describe()))

    def _finalize(self, slot: OpenSlot, record: SlotRecord, parent: str) -> None:
        assert self.state is not None
        child = state_key(self.state.describe())
        self.log.append(LogEntry(parent, child, record, self.payloads.get(record.slot)), self.state)
        self.receipts.add(record)
        for member in slot.headers:
            entry, is_idle = self.seats.holder(member.island), self.rounds and not slot.headers[member].steps
            if entry and (member.island in record.participants or is_idle):
                entry.limit = None
        if self.rounds:
            self.rounds.finalized(record)
            self.payloads.clear()  # decoupled islands read the log
        self.records[record.slot] = record
        del self.open[slot.slot]
        self._prune()
        self._advance_oldest_slot()

    def _prune(self) -> None:
        """Release results and records that no island can still request."""
        at = {island: entry.slot for island, entry in self.seats.members.items()}
        wanted = lambda s: any(at.get(island, s + 1) <= s for island in self.records[s].takers)
        self.payloads = {s: p for s, p in self.payloads.items() if s in self.records and wanted(s)}
        readers = [*at.values(), *(entry.slot for entry in self.seats.of(Phase.JOINING))]
        self.log.release(min(readers, default=float("inf")))
        oldest = max(self.records, default=0) - REMEMBERED
        self.records = {s: r for s, r in self.records.items() if s > oldest}
        self._withdrawn = {(s, m) for s, m in self._withdrawn if s > oldest}
