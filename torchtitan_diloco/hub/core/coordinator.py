"""The hub's state machine, free of I/O. It passes requests to the handshake and the round policy, and finalizes slots.

The hub's commit is final. Requests are idempotent: they may arrive twice, late, or again after a hub restart.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import torch
from msgspec import UNSET, structs

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import OtherDefaults
from torchtitan_diloco.hub.core.amendment_queue import fitted, require_values
from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.handshake import Handshake
from torchtitan_diloco.hub.core.membership import MemberEntry, Membership, Phase, Timeouts
from torchtitan_diloco.hub.core.policy import BarrierRounds, HubContext, RoundPolicy
from torchtitan_diloco.hub.core.recovery import RETURN_S, Recovery
from torchtitan_diloco.hub.core.rounds import QuorumRounds, Script
from torchtitan_diloco.hub.core.run import HubRun
from torchtitan_diloco.hub.core.slot import MergeJob, OpenSlot
from torchtitan_diloco.hub.storage.result_log import LogEntry, ResultLog, outweighs
from torchtitan_diloco.hub.storage.store import DiskPolicy, Store
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_commands import AmendmentEntry, outlasts_the_end, run_is_done
from torchtitan_diloco.net.hub_messages import Hello, RunSpec, SlotRecord, key_of_state
from torchtitan_diloco.net.hub_protocol import MODEL_RECORD, Alive, TakeState, Wait
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.history.amendments import TOKENS
from torchtitan_diloco.outer.history.sources import exemptions
from torchtitan_diloco.outer.outage import ActivityReport
from torchtitan_diloco.outer.outcome import Cause
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.registry import MissingPlugin
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import time


class Hub:
    """Coordinator of one run. Responses are JSON data in the forms of ``net.hub_protocol``.

    The hub's event loop makes all calls, so neither this class nor its parts have a lock, and every call must be fast. Only
    ``MergeJob.run`` is slow. It runs in another thread, between ``take_job`` and ``done``, and one job runs at a time.

    Args:
        timeouts: When to stop waiting for an island.
        store: Keeps the run across restarts. Without one, nothing is saved.
        now: The clock of all timeouts, in seconds.
        backend: Holds and merges the tensors, by default in this process.
        log: Keeps the results from which islands catch up.
        script: Fixes each slot's participants, to replay a decoupled run.
        disk: When to save, and how much unwritten state to hold.
    """

    def __init__(
        self, timeouts: Timeouts, store: Store | None = None, now: Callable[[], float] = time.monotonic,
        backend: MergeBackend | None = None, log: ResultLog | None = None, script: Script | None = None,
        disk: DiskPolicy | None = None,
    ) -> None:  # fmt: skip
        self.now = now
        self._script = script
        self.run = HubRun(
            store or Store(), backend or MergeBackend(), log or ResultLog(), disk or DiskPolicy(), now
        )
        self.membership = Membership(timeouts.lease_s, timeouts.hang_s, now, self.run.store.incarnations)
        stored = self.run.load()
        # Its timeouts start after loading.
        self._recovery = Recovery(now, timeouts.wait_s, timeouts.lease_s + RETURN_S)
        self.context = HubContext(self.run, self.membership, self._recovery, timeouts, now)
        self.handshake = Handshake(self.context, gathering=stored is not None and timeouts.resume_together)
        self.policy = self._policy_for(self.run.spec)
        if stored is not None:
            self._recovery.begin(stored)
            if self.policy.schedules:
                self._recovery.hurry()
            if timeouts.resume_together:  # none of the members is still training
                for island in stored.members:
                    self._recovery.back(island)
        if self.run.is_done:  # the previous hub may not have kept the final milestone
            self.run.save()

    def _policy_for(self, spec: RunSpec | None) -> RoundPolicy:
        if spec is not None and method_traits(spec.settings["semi_sync.method"]).hub_clock:
            return QuorumRounds(self.context, spec.settings, self._script)
        return BarrierRounds(self.context)

    @property
    def rounds(self) -> QuorumRounds | None:
        """The policy, if the hub schedules the slots."""
        return self.policy if isinstance(self.policy, QuorumRounds) else None

    @property
    def is_recovering(self) -> bool:
        """Whether islands have yet to reconnect after a hub restart."""
        return bool(self._recovery.returning)

    # ---- membership ------------------------------------------------------------------------------------------------

    def join(self, hello: Hello) -> dict[str, Any]:
        """Advance the join handshake and return a ``JoinReply``. Raises RequestError."""
        self._check_defaults(hello)
        try:
            self._check_settings(hello)
        except MissingPlugin as error:  # at a worker
            raise RequestError("refused", str(error)) from None
        # A job that has taken over its predecessor's folder need not wait until the hub misses that one's heartbeats.
        if predecessor := self.membership.predecessor(hello.member, hello.folder_id, hello.started):
            self._drop(self.membership.give_up(predecessor.island, "its next job has started"))
        entry = self.membership.take(hello.member)
        if isinstance(entry, str):
            return Wait(entry).to_json()
        entry.folder_id = hello.folder_id
        entry.started = hello.started
        entry.defaults = hello.defaults
        if self.run.state is None:
            self.run.begin_with(_leading_defaults(self.membership.present()))
        entry.budget = hello.spec.settings.get(TOKENS) or 0
        try:
            reply = self.handshake.join(entry, hello, self.policy)
        except RequestError as error:
            # A refused island must neither count towards the bootstrap nor be awaited as its source.
            self.leave(hello.member, str(error))
            raise
        # The offer saves a spool island a round trip. It would release the snapshot of an early download.
        if isinstance(reply, TakeState) and hello.member not in self.handshake.snapshots.early:
            return reply.to_json() | self.offer_state(hello.member)
        return reply.to_json()

    def _check_defaults(self, hello: Hello) -> None:
        """Raise RequestError if the joiner must take the run's defaults, and drop the islands that must take its own.

        Those get the error at their next request, and their settings no longer stand against the joiner's.
        """
        others = [entry for entry in self.membership.present() if entry.member.island != hello.member.island]
        if self.run.state is None:
            defaults = _leading_defaults(others)
        else:
            assert self.run.spec is not None
            defaults = RunDefaults(dict(self.run.spec.defaults)).as_begun()
        if hello.defaults.yields_to(defaults):
            raise RequestError("other_defaults", str(OtherDefaults(defaults)), defaults=defaults)
        for entry in others:
            if self.run.state is None and entry.defaults.yields_to(hello.defaults):
                self.leave(entry.member, f"it must take the defaults of island {hello.member.island}")

    def _check_settings(self, hello: Hello) -> None:
        """Take the joiner's settings if it may change the run's. Raises RequestError if they differ and it may not."""
        run = self.run
        spec = hello.spec
        alone = self.membership.only(hello.member)
        if run.spec is None or (run.state is None and alone):
            # Before bootstrap, a sole island may restart with different settings.
            if spec != run.spec:
                try:
                    policy = self._policy_for(spec)
                    run.configure(spec)
                except (ValueError, TypeError, ArithmeticError) as error:
                    raise RequestError("malformed", f"invalid merge settings: {error}") from None
                self.policy = policy
        elif why := run.spec.disagreement(spec, exemptions(run.amendments)):
            if run.state is None or not alone:
                raise RequestError("refused", why)
            state = hello.taken_over(run.spec, run.state, self._recovery.returning, why)
            # If the run is only prolonged, the deltas that stopped islands have left stay valid.
            policy = self.policy if spec.prolong(run.spec) else self._policy_for(spec)
            run.amend(spec, state)
            self.policy = policy
        run.offer_budget(spec)
        run.offer_identity(spec)

    def bring(self, member: Member, name: str) -> Upload:
        """Return the buffer for a state tensor that ``join`` requested. Raises RequestError."""
        if name == MODEL_RECORD and (record := self.handshake.records.of(member)) is not None:
            return record
        return self.handshake.uploads.of(self.membership[member].member, name)

    def offer_state(self, member: Member) -> dict[str, Any]:
        """See ``Handshake.offer``."""
        return self.handshake.offer(member).to_json()

    def offer_early(self, member: Member, start: str) -> dict[str, Any]:
        """Offer the state to a job that is loading the state ``start``, unless the log will do. The run does not change."""
        needs_state = self.run.state is not None and self._log_between(start) is None
        offer = self.handshake.offer_early(member) if needs_state else None
        return offer.to_json() if offer else {}

    def admit(self, member: Member, slot: int, warming: bool = False, generation: int = 0) -> dict[str, Any]:
        """Admit an island whose state has ``slot`` as its next slot, and return ``Admitted``. Raises RequestError.

        A ``warming`` island has not compiled yet, so islands that are already training do not wait for it.
        """
        self.membership[member]  # an unknown member gets that error first
        self.handshake.require_generation(generation)
        return self.handshake.admit(member, slot, warming=warming).to_json()

    def beat(
        self, member: Member, step: int, slot: int, idle_s: float, step_s: float = 0.0,
        activity: ActivityReport | None = None,
    ) -> dict[str, Any]:  # fmt: skip
        """Record a ``Heartbeat`` and return ``Alive``. Raises RequestError."""
        entry = self.membership.heartbeat(member, idle_s)
        entry.moved(step, self.now())
        entry.step_s = step_s
        entry.activity = activity
        entry.has_work |= step_s > 0
        before = entry.slot
        # A later slot is that of a history which a rollback has discarded. It would release results too early.
        if self.run.state is not None and slot <= self.run.state.slot:
            entry.reached(slot)
        if entry.slot > before and not self.membership.needs_result(before):
            self._prune()
        keeps_pace = step_s > 0 and self.rounds is None
        fastest = self.membership.fastest_other(member) if keeps_pace else None
        scales = self.run.requests.latest_scale(self.run.amendments)
        reply = Alive(entry.phase is Phase.MEMBER, self.is_recovering, fastest or UNSET, scales)
        if activity and self.run.state and isinstance(self.policy, BarrierRounds):
            outage = self.membership.outage(self.run.state.slot)
            has_spools = any(each.lease_s is not None for each in self.membership.alive())
            reply = structs.replace(
                reply, stalled_s=self.policy.stalled_s(), outage=outage, has_spools=has_spools
            )
        return reply.to_json()

    def leave(self, member: Member, reason: str) -> None:
        """Remove an island, so that slots no longer wait for it. Raises RequestError."""
        self._drop(self.membership.leave(member, reason))

    def evict(self, island: int) -> None:
        """Remove an island and bar its current incarnation from rejoining. Raises RequestError."""
        self._drop(self.membership.evict(island))

    def roll_back(self, state: OuterState) -> None:
        """Continue from a state of a later generation, which every island must rejoin. No merge may be running."""
        self.handshake.roll_back(state, self.policy)

    def admitted(self, member: Member) -> MemberEntry:
        """Return the entry of an admitted member. Raises RequestError."""
        entry = self.membership[member]
        if entry.phase is not Phase.MEMBER:
            raise RequestError("stranger", f"island {member.island} has not been admitted")
        return entry

    def tick(self) -> list[MemberEntry]:
        """Apply timeouts and return the members that were dropped."""
        wait_s = self.context.timeouts.wait_s
        stuck = self.handshake.uploads.stuck(self.run.open, self.membership, self.now(), wait_s)
        lost = [*self.membership.expired(), *stuck]
        for entry in lost:
            self._drop(entry)
        self._advance()
        # After a restart, the island whose file has the higher budget may just not have reconnected yet.
        if not self.is_recovering:
            self.run.withdraw_budget(entry.budget for entry in self.membership.present())
        self._prune()
        # A spool island reads its snapshot from the spool.
        joiners = [entry.member for entry in self.membership.alive(Phase.JOINING) if entry.lease_s is None]
        self.handshake.snapshots.tidy(joiners)
        self.make_room()
        return lost

    def _drop(self, entry: MemberEntry) -> None:
        self.handshake.uploads.drop(entry.member)
        self._recovery.back(entry.member.island)
        self.policy.drop(entry.member)
        # The complete deltas of any other departed island are still merged.
        if entry.phase is Phase.EVICTED:
            self.policy.discard(entry.member.island)
        self._prune()
        self._advance()

    # ---- requests about slots; see ``RoundPolicy``. All raise RequestError. ------------------------------------------

    def check_header(self, member: Member, header: Header) -> MemberEntry:
        """Return the sender's entry if the header fits the sender and the run."""
        entry = self.admitted(member)
        if header.island != member.island:
            raise RequestError("malformed", f"the header belongs to island {header.island}")
        self.handshake.require_generation(header.generation)
        self.run.check_header(header)
        return entry

    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        self.check_header(member, header)
        reply = self.policy.announce(member, header)
        if self.policy.schedules and reply.get("missing"):  # it counts once its payload is complete
            return reply
        self._advance()
        return self.policy.outcome(member, header.slot)

    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        return self.policy.upload(self.admitted(member).member, number, nbytes)

    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        return self.policy.outcome(self.admitted(member).member, number)

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        reply = self.policy.withdraw(self.admitted(member).member, number)
        self._advance()
        return reply

    def payload(self, member: Member, number: int) -> torch.Tensor:
        """Return the encoded merged delta of a committed slot."""
        self.admitted(member)
        if number not in self.run.payloads:
            raise RequestError("gone", f"the result of slot {number} is no longer held")
        return self.run.payloads[number]

    def results(self, member: Member, start: str, end: str = "") -> list[LogEntry] | None:
        """Return the log from state ``start`` to ``end`` (default: the newest); None if the island must take the state.

        That is so if the log is incomplete, or larger than the state. A replay of a tape needs every result.
        """
        self.membership.offered(member)
        return self._log_between(start, end)

    def _log_between(self, start: str, end: str = "") -> list[LogEntry] | None:
        assert self.run.state is not None
        entries = self.run.log.between(start, end or key_of_state(self.run.state))
        if entries and self._script is None and outweighs(entries, self.run.state):
            return None
        return entries

    # ---- amendments ------------------------------------------------------------------------------------------------

    def request_amendment(self, entry: AmendmentEntry) -> AmendmentEntry:
        """Queue an operator's request for the next slot, which checks it again. Raises RequestError."""
        run = self.run
        try:
            require_values(entry.changes)
            if run.is_done and not outlasts_the_end(entry.changes):
                raise ValueError(run_is_done(entry.changes))
            if run.spec is not None and run.state is not None:
                latest = [each.members for _, each in sorted(run.records.items()) if each.members][-1:]
                holds = [one for members in latest for one in members.values()]
                fitted(
                    entry.changes,
                    run.spec,
                    run.state.slot,
                    run.clock,
                    run.amendments,
                    holds,
                    run.state.merged_tokens,
                )
            return run.requests.add(entry, run.amendments)
        except ValueError as error:
            raise RequestError("malformed", str(error)) from None

    def _choose_amendments(self, slot: OpenSlot) -> None:
        """Add the operator's requests to the islands'."""
        run = self.run
        assert run.spec is not None and run.state is not None and slot.participants is not None
        asked = dict(slot.participants.asked)
        if run.requests:
            holds = [header.holds for header in slot.headers.values()]
            asked |= run.requests.due(
                run.spec, slot.slot, run.clock, run.amendments, holds, run.state.merged_tokens
            )
        slot.participants = replace(slot.participants, asked=asked)

    # ---- merging ---------------------------------------------------------------------------------------------------

    def take_job(self) -> MergeJob | None:
        """Return the next merge if its payloads are complete. The caller runs the job and passes it to ``done``."""
        self._advance()
        if (job := self.run.take_job()) is not None:
            self._choose_amendments(self.run.open[job.slot])
        return job

    def make_room(self) -> bool:
        """Return whether the write backlog allows another merge; see ``HubRun.make_room``."""
        return self.run.make_room([*self.handshake.snapshots.pins(), *self.handshake.uploads.complete()])

    def done(self, job: MergeJob) -> None:
        """Commit a finished merge."""
        record = self.run.commit(job, tuple(self.membership.members), self.handshake.expected_islands())
        self._finalized(record)
        if record.status == "committed":
            self.run.save()
        self._advance()

    def fail(self, slot: OpenSlot, takers: tuple[int, ...], cause: Cause) -> None:
        """Finalize a slot without changing the anchor."""
        self._finalized(self.run.fail(slot, takers, cause, self.handshake.expected_islands()))
        # No later commit would save a run whose last slot has failed.
        if self.run.is_done:
            self.run.save()

    def finish(self) -> None:
        """Save all state at a clean shutdown. Raises Fenced."""
        self.run.save(at_once=True)

    def _advance(self) -> None:
        """Let the policy select participants. A slot with nothing to merge fails at once, which may make the next ready."""
        while self.run.state is not None and (failure := self.policy.advance()):
            self.fail(*failure)

    def _finalized(self, record: SlotRecord) -> None:
        self.membership.lift_limits(record.participants, record.slot, self.run.clock.fragments)
        self.policy.finalized(record)
        self._prune()

    def _prune(self) -> None:
        """Release the results that every present island has applied."""
        next_slots = {island: entry.slot for island, entry in self.membership.members.items()}
        joiners = [entry.slot for entry in self.membership.of(Phase.JOINING)]
        fetchers = {} if self.policy.schedules else next_slots  # decoupled islands read only the log
        self.run.release_results(fetchers, log_readers=[*next_slots.values(), *joiners])


def _leading_defaults(entries: Iterable[MemberEntry]) -> RunDefaults:
    """Return the defaults with the highest precedence among these islands'."""
    known = [entry.defaults for entry in entries if entry.defaults.values]
    return max(known, key=lambda defaults: defaults.precedence, default=RunDefaults())
