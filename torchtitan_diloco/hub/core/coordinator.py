"""The hub as a state machine without I/O: who is in the run, what they say about each slot, and what becomes of it.

A slot is open from its first header on. Once everybody who is there has said something the roll is called, and when the
contributors' payloads are here they are merged, slot by slot in order. That the hub has committed a slot is the whole
decision: islands learn of it when they ask, and whoever has missed it takes the hub's state.

Everything that arrives may arrive twice, late, or again after the hub was started anew; saying it again is always safe.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.membership import MemberEntry, Membership, Phase
from torchtitan_diloco.hub.core.recovery import RETURN_S, Recovery, later
from torchtitan_diloco.hub.core.slot import MergeJob, OpenSlot
from torchtitan_diloco.hub.core.state_transfer import PinnedSnapshots, StateUploads
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.storage.store import NoStore, Snapshot, Store
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import Hello, RunSpec, SlotRecord
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.amendments import amended
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, is_over, keeps_own

REMEMBERED = 256  # slots whose outcome is kept for those who ask late


class Hub:
    """Not thread-safe, and no call takes long, except ``MergeJob.run`` which needs no lock."""

    def __init__(
        self, rules: Timeouts, store: Store | None = None, now: Callable[[], float] = time.monotonic,
        workshop: MergeBackend | None = None,
    ) -> None:  # fmt: skip
        self.rules, self.now, self.workshop = rules, now, workshop or MergeBackend()
        self.store: Store = store or NoStore()
        self.seats = Membership(rules.lease_s, rules.hang_s, now, self.store.succession)
        self.terms: RunSpec | None = None
        self.state: OuterState | None = None
        self.open: dict[int, OpenSlot] = {}
        self.records: dict[int, SlotRecord] = {}
        self.payloads: dict[int, torch.Tensor] = {}
        """The encoded results that some member may still fetch, by slot."""
        self.shelf = PinnedSnapshots(now)
        self._arrivals = StateUploads(self.workshop)
        self._withdrawn: set[tuple[int, Member]] = set()
        self._recovery = Recovery(now, rules.wait_s, rules.lease_s + RETURN_S)
        self._gathering = False  # a stored run waits for its islands, see ``Timeouts.resume_together``
        self._start_step = 0  # run progress at which the initial members begin
        found = self.store.load()
        if found is not None:
            self._merger = self.workshop.merger(found.terms)
            self._merger.restore(dict(found.residuals))
            self.terms, self.state = found.terms, found.state
            self.records = {record.slot: record for record in found.records}
            self._recovery.begin(found)
            if rules.resume_together:
                self._gathering = True
                for island in found.members:  # none of them is still training
                    self._recovery.back(island)

    # ---- coming and going ------------------------------------------------------------------------------------------

    def join(self, hello: Hello) -> dict[str, Any]:
        """A step on the way into the run; asked again and again, until its status is "take" and ``admit`` has followed.

        "wait": for what ``why`` says. "upload": the tensors that the island has to bring. "take": the island makes the
        described state its own. Raises RequestError.
        """
        self._agree(hello)
        seat = self.seats.take(hello.member)
        if isinstance(seat, str):
            return {"status": "wait", "why": seat}
        if seat.phase is Phase.MEMBER:  # said a second time
            return self._offer_state(seat)
        seat.state, seat.step, seat.offered = hello.state, hello.step, False
        seat.overdue = seat.overdue or hello.overdue
        if owed := self._arrivals.owed(hello.member, hello.terms.sizes):
            return {"status": "upload", "missing": owed}
        try:
            if self.state is None:
                return self._found(seat)
            if not self.seats.members and not self.open:
                return self._resume(seat)
            if keeps_own(seat.state, self.state.describe(), self._clock):
                return self._overtake(seat)
        except RequestError as refusal:
            self._drop(self.seats.leave(hello.member, str(refusal)))
            raise
        return self._offer_state(seat)

    def admit(self, member: Member, slot: int) -> dict[str, Any]:
        """The island holds a state whose next slot is ``slot`` and takes part from now on. Raises RequestError.

        Returns the step to go on from, who is there, and whether the others train meanwhile. It may be asked again.
        """
        seat = self.seats[member]
        self.shelf.done(member)
        if seat.phase is not Phase.MEMBER:
            if not seat.offered:
                raise RequestError(
                    "stranger", f"island {member.island} has not been offered the run's state yet"
                )
            seat.phase = Phase.MEMBER
            if self._recovery.back(member.island):
                seat.first = slot
            elif not seat.founder:
                seat.first = max([slot, *(s + 1 for s in self.open)])
        seat.slot = max(seat.slot, slot)
        self._arrivals.drop(member)
        self.seats.hear(member, 0.0)
        return {"step": self._step_for(seat), "present": self._members(), "late": not seat.founder}

    def beat(self, member: Member, step: int, slot: int, idle_s: float) -> dict[str, Any]:
        """A sign of life. step: of run progress. slot: next of the state it holds. Returns whether it is a member, and, as
        "settling", whether slots wait for islands that were there before the hub was started anew. Raises RequestError."""
        seat = self.seats.hear(member, idle_s)
        seat.moved(step, self.now())
        seat.slot = max(seat.slot, slot)
        self._forget()
        return {"member": seat.phase is Phase.MEMBER, "settling": bool(self._recovery.returning)}

    def leave(self, member: Member, reason: str) -> None:
        """Nobody waits for this island any more. Raises RequestError."""
        self._drop(self.seats.leave(member, reason))

    def evict(self, island: int) -> None:
        """As if the island were gone, and it may not come back before it is started anew. Raises RequestError."""
        self._drop(self.seats.evict(island))

    def tick(self) -> list[MemberEntry]:
        """Time has passed. Returns who was given up."""
        stuck = self._arrivals.stuck(self.open, self.seats, self.now(), self.rules.wait_s)
        lost = [*self.seats.expired(), *stuck]
        for seat in lost:
            self._drop(seat)
        self._look()
        self.shelf.tidy()
        return lost

    def _agree(self, hello: Hello) -> None:
        terms = hello.terms
        if self.terms is None or (self.state is None and self.seats.only(hello.member)):
            # Until there is a run, who is alone may change its mind: it may have been started again with other settings.
            if terms != self.terms:
                try:
                    self._merger = self.workshop.merger(terms)
                except (ValueError, TypeError, ArithmeticError) as error:
                    raise RequestError("malformed", f"no hub can merge by these settings: {error}") from None
                self.terms = terms
            return
        if why := self.terms.disagreement(terms, amended(self.state.amendments) if self.state else ()):
            if self.state is None or not self.seats.only(hello.member):
                raise RequestError("refused", why)
            self._amend(hello, why)

    def _amend(self, hello: Hello, why: str) -> None:
        """The run has stopped, and goes on by this island's settings in place of its own."""
        assert self.terms is not None and self.state is not None
        state, terms = hello.taken_over(self.terms, self.state, self._recovery.returning, why), hello.terms
        residuals = self._merger.residuals()
        self._merger = self.workshop.merger(terms)
        with suppress(ValueError):  # those of another encoding have no meaning any more
            self._merger.restore(residuals)
        self.terms, self.state = terms, state
        self._save(at_once=True)

    def _found(self, seat: MemberEntry) -> dict[str, Any]:
        """The run's first state is that of the island with the longest history, once all are there, or enough of them."""
        assert self.terms is not None
        first = self.seats.founder(self.terms.islands, self.terms.found)
        if first is None:
            return self._wait_for_islands()
        if first is not seat:
            return self._wait_for_upload(f"island {first.member.island} to bring the run's state")
        return self._adopt(seat)

    def _wait_for_islands(self) -> dict[str, Any]:
        assert self.terms is not None
        here = self.seats.of(Phase.JOINING)
        why = (
            f"{self.terms.islands} islands; islands present: {', '.join(str(s.member.island) for s in here)}"
        )
        return {"status": "wait", "why": why, "founders": len(here)}

    def _wait_for_upload(self, why: str) -> dict[str, Any]:
        """The waiting island restarts its timeout whenever ``uploaded`` grows."""
        return {"status": "wait", "why": why, "uploaded": self._arrivals.received}

    def _start_together(self) -> None:
        """Make the joining islands initial members: the next slot waits for each of them, and none skips a step."""
        assert self.state is not None
        seats = self.seats.of(Phase.JOINING)
        for seat in seats:
            seat.founder, seat.first = True, self.state.slot
        current = [seat.step for seat in seats if seat.state["slot"] == self.state.slot]
        self._start_step = max(current, default=0) or self.step
        self._gathering = False

    def _is_starting(self, seat: MemberEntry) -> bool:
        """Whether the island is an initial member whose first slot has not ended."""
        return seat.founder and self.state is not None and self.state.slot <= seat.first

    def _resume(self, seat: MemberEntry) -> dict[str, Any]:
        """Nobody trains by the hub's state yet, which may be that of an earlier day than some island's."""
        assert self.state is not None and self.terms is not None
        mine = self.state.describe()
        joining = [] if is_over(mine, self._clock) else self.seats.of(Phase.JOINING)
        holders = [each.member.island for each in joining if later(each.state, mine)]
        if seat.member.island in holders:
            return self._adopt(seat)
        if holders:
            return self._wait_for_upload(f"islands {holders} to bring the later state that they hold")
        if self._gathering and joining and self.seats.founder(self.terms.islands, self.terms.found) is None:
            return self._wait_for_islands()
        if awaited := self._recovery.awaits(self.state, seat.member.island):
            return {"status": "wait", "why": f"islands {awaited}, which may hold later state"}
        # What was committed and nobody has taken can be made again.
        self.records = {s: r for s, r in self.records.items() if s < self.state.slot}
        if self._gathering:
            self._start_together()
        return self._offer_state(seat)

    def _overtake(self, seat: MemberEntry) -> dict[str, Any]:
        """The run has begun again from less than this island holds: what it brings is the run's, the others take it."""
        if any(slot.merging for slot in self.open.values()):
            return {"status": "wait", "why": "the end of a merge, before the hub takes its longer history"}
        reply = self._adopt(seat)
        if reply["status"] != "upload":
            self.open.clear()  # whoever asks for a slot is told that it is behind
        return reply

    def _adopt(self, seat: MemberEntry) -> dict[str, Any]:
        """Make the island's state, where its history is the longer one, the hub's; it has to bring the tensors."""
        assert self.terms is not None
        founding = self.state is None
        state = self.state or self.terms.blank()
        before = [held.lineage for held in state.states]
        if missing := self._arrivals.adopt(seat.member, state, seat.state, founding):
            return {"status": "upload", "missing": missing}
        if founding:
            self._merger = self.workshop.merger(self.terms)
        for i, (held, old) in enumerate(zip(state.states, before, strict=True)):
            if held.lineage != old:  # what the hub's encoding had lost on the way there, nobody knows
                self._merger.reset(i)
        self.state = state
        if founding:
            self._start_together()
        self._save()
        return self._resume(seat)

    def _save(self, at_once: bool = False) -> None:
        assert self.terms is not None and self.state is not None
        what = self.terms, self.state.copy(), list(self.records.values()), self._merger.residuals()
        self.store.save(Snapshot(*what), at_once)

    def finish(self) -> None:
        """The hub ends in good order: all that it holds is to be saved. Raises Fenced."""
        if self.state is not None:
            self._save(at_once=True)

    def bring(self, member: Member, name: str) -> Upload:
        """Where a tensor of the state that ``join`` asked for goes. Raises RequestError."""
        return self._arrivals.of(self.seats[member].member, name)

    def _offer_state(self, seat: MemberEntry) -> dict[str, Any]:
        seat.offered = True
        return {"status": "take"} | self.shelve(seat.member)

    def shelve(self, member: Member) -> dict[str, Any]:
        """The present state, described; its tensors can be had from ``shelf`` by its key. Raises RequestError.

        settled: no slot is open that this island takes no part in, so it need not take the state again before its first.
        """
        seat = self.seats[member]
        if not seat.offered:
            raise RequestError("stranger", f"island {member.island} has not been offered the run's state yet")
        assert self.state is not None
        return {
            "settled": not any(number < seat.first for number in self.open),
            "key": self.shelf.put(self.state, member),
            "state": self.state.describe(),
            "tensors": sorted(self.state.tensors()),
            "step": self._start_step
            if seat.phase is Phase.JOINING and self._is_starting(seat)
            else self.step,
            "present": self._members(),
        }

    @property
    def step(self) -> int:
        """Where in run progress the furthest island stands."""
        seats = self.seats.of(Phase.MEMBER) + self.seats.of(Phase.JOINING)
        # The islands that were there when a hub was started anew may be gone.
        slots = self._clock.due(self.state.slot - 1) if self.terms and self.state else 0
        return max([slots, *(seat.step for seat in seats)])

    @property
    def _clock(self) -> SlotClock:
        assert self.terms is not None
        return self.terms.clock().amended(self.state.amendments if self.state else ())

    def _step_for(self, seat: MemberEntry) -> int:
        """Where a joiner starts: beside the others, who would else wait for it, but before its first slot."""
        if seat.founder:
            return self._start_step if self._is_starting(seat) else self.step
        now = max((each.expected(self.now()) for each in self.seats.members.values()), default=0)
        return max(self.step, min(now, self._clock.due(seat.first) - 1))

    def _members(self) -> list[int]:
        starting = {seat.member.island for seat in self.seats.of(Phase.JOINING) if self._is_starting(seat)}
        return sorted(self.seats.members.keys() | self._recovery.returning | starting)

    def _drop(self, seat: MemberEntry) -> None:
        self._arrivals.drop(seat.member)
        self._recovery.back(seat.member.island)
        for slot in self.open.values():
            slot.drop(seat.member)
        self.open = {number: slot for number, slot in self.open.items() if slot.headers or slot.merging}
        self._forget()
        self._look()

    # ---- slots -----------------------------------------------------------------------------------------------------

    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        """What an island says about its contribution to a slot. Returns what ``outcome`` does. Raises RequestError."""
        seat = self._member(member)
        assert self.state is not None
        if header.island != member.island:
            raise RequestError("malformed", f"the header is island {header.island}'s")
        if not 0 <= header.slot < (slots := self._clock.slots):
            raise RequestError("malformed", f"the run has {slots} slots, none of number {header.slot}")
        if header.fragment != header.slot % len(self.state.states):
            raise RequestError("malformed", f"slot {header.slot} exchanges no fragment {header.fragment}")
        self._withdrawn.discard((header.slot, member))
        seat.excused = False
        if header.slot >= self.state.slot and header.slot not in self.records:
            slot = self.open.setdefault(header.slot, OpenSlot(header.slot, header.fragment, self.now()))
            if slot.roll is None:
                slot.hear(member, header)
                self._look()
        return self.outcome(seat.member, header.slot)

    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        """Where the payload of a contribution of so many bytes goes. Raises RequestError when it is not, or no longer, wanted."""
        self._member(member)
        slot = self.open.get(number)
        if slot is None or slot.merging or member not in slot.headers:
            raise RequestError("gone", f"slot {number} takes no payload from island {member.island}")
        expected = sum(self._merger.sizes(slot.fragment))
        if nbytes not in (None, expected):
            raise RequestError("malformed", f"a payload of slot {number} has {expected} bytes, not {nbytes}")
        if member not in slot.uploads:
            slot.uploads[member] = self.workshop.upload("payload", slot.fragment, expected, member)
        return slot.uploads[member]

    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        """How a slot ended for this island, or how it stands. Raises RequestError.

        status: "committed" or "failed", with the fields of a ``SlotRecord``; "behind": the island has to heal; "withdrawn";
        "unknown": the hub has not heard of it from this island; "open": with the phase, the islands it needs something
        from, and the ranges of this island's payload that are missing.
        """
        self._member(member)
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
        return slot.standing(member, self._unheard(slot), sum(self._merger.sizes(slot.fragment)))

    def payload(self, member: Member, number: int) -> torch.Tensor:
        """The encoded merged delta of a committed slot. Raises RequestError."""
        self._member(member)
        if number not in self.payloads:
            raise RequestError("gone", f"the result of slot {number} is no longer held")
        return self.payloads[number]

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        """The island leaves a slot, if it is not too late; returns what ``outcome`` does. Raises RequestError."""
        self._member(member)
        slot = self.open.get(number)
        if slot is not None and not slot.merging:
            slot.headers.pop(member, None)
            slot.uploads.pop(member, None)
            slot.roll = None
            self._withdrawn.add((number, member))
            if not slot.headers:
                del self.open[number]
            self._look()
        return self.outcome(member, number)

    def _member(self, member: Member) -> MemberEntry:
        seat = self.seats[member]
        if seat.phase is not Phase.MEMBER:
            raise RequestError("stranger", f"island {member.island} has not been admitted")
        return seat

    def _unheard(self, slot: OpenSlot) -> list[int]:
        """Islands that the roll waits for; also for who has withdrawn, until it leaves: the others may be to stop as well."""
        heard = {member.island for member in slot.headers}
        return sorted((self._recovery.returning | set(self.seats.awaited(slot.slot))) - heard)

    def _look(self) -> None:
        """Call the roll of the oldest open slot, if everybody has said something; slots are settled in their order."""
        slot = self.open.get(min(self.open, default=-1))
        if slot is None or slot.roll is not None:
            return
        unheard = self._unheard(slot)
        every = self._clock.every(slot.slot)
        patience_s = self.rules.patience_s(self.seats.window_s(unheard, every))
        if unheard and self.now() - slot.began >= patience_s:
            self.seats.excuse(unheard)
            unheard = []
        if not unheard:
            self._call(slot)

    def _call(self, slot: OpenSlot) -> None:
        assert self.state is not None and self.terms is not None
        weight = self.terms.settings["semi_sync.merge.weight"]
        current, reason = slot.call(self.state.states[slot.fragment], weight)
        if reason:
            self._settle(slot, SlotRecord(slot.slot, "failed", takers=current, reason=reason))

    def take_job(self) -> MergeJob | None:
        """The next merge, if its payloads are here. The caller runs it and gives it to ``done``."""
        if self.state is None or not self.open or any(slot.merging for slot in self.open.values()):
            return None
        slot = self.open[min(self.open)]
        if slot.roll is None or slot.uploading():
            return None
        slot.merging = True
        contributions = slot.take()
        return self.workshop.job(slot.slot, slot.fragment, contributions, self._merger, self.state)

    def done(self, job: MergeJob) -> None:
        """A merge has been made: commit it."""
        slot = self.open[job.slot]
        assert slot.roll is not None and job.advance is not None and job.payload is not None
        assert self.state is not None and self.terms is not None
        if not job.advance.finite:
            self._merger.settle(job.fragment, job.slot, committed=False)
            reason = "the outer step is not finite"
            self._settle(slot, SlotRecord(slot.slot, "failed", takers=slot.roll.members, reason=reason))
            return
        record = slot.committed(job, tuple(sorted(self.seats.members)))
        self._merger.settle(job.fragment, job.slot, committed=True)
        # It is on the disk before anybody can learn of it: after a crash no version is made a second time.
        self.store.commit(record, self._members())
        self.state.commit(
            record.slot, job.fragment, job.advance, list(record.participants), record.tokens, record.advanced,
            record.members, record.asked,
        )  # fmt: skip
        self.payloads[record.slot] = job.payload
        self._settle(slot, record)
        self._save()

    def _settle(self, slot: OpenSlot, record: SlotRecord) -> None:
        assert self.state is not None
        if record.status == "failed":
            self.store.commit(record, self._members())
            self.state.fail(record.slot)
        self.records[record.slot] = record
        del self.open[slot.slot]
        self._forget()
        self._look()

    def _forget(self) -> None:
        """Let go of what nobody can ask for any more."""
        at = {island: seat.slot for island, seat in self.seats.members.items()}
        wanted = lambda s: any(at.get(island, s + 1) <= s for island in self.records[s].takers)
        self.payloads = {s: p for s, p in self.payloads.items() if s in self.records and wanted(s)}
        oldest = max(self.records, default=0) - REMEMBERED
        self.records = {s: r for s, r in self.records.items() if s > oldest}
        self._withdrawn = {(s, m) for s, m in self._withdrawn if s > oldest}
