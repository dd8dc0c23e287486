"""The join handshake: agree on the state that the run continues from, hand it over, and admit the island."""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.membership import MemberEntry, Phase
from torchtitan_diloco.hub.core.policy import HubContext, RoundPolicy
from torchtitan_diloco.hub.core.recovery import later
from torchtitan_diloco.hub.core.state_transfer import PinnedSnapshots, StateUploads
from torchtitan_diloco.hub.storage.store import Store
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import Hello
from torchtitan_diloco.net.hub_protocol import (
    MODEL_RECORD,
    Admitted,
    Awaited,
    JoinReply,
    SendState,
    StateOffer,
    TakeState,
    Wait,
)
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.history.lineage import AWAITED, origin_of, require_one_beginning
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState, is_over, keeps_own
from torchtitan_diloco.store.model_record import MAX_PACKED_BYTES, ModelRecord
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


class RecordUploads:
    """Asks each joining island for the model record, which the hub's milestones need.

    An incarnation is asked once, so an unreadable record does not block its join. Used on the hub's event loop.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._coming: dict[int, tuple[Member, Upload]] = {}  # by island
        self._received: dict[int, Member] = {}

    def missing(self, hello: Hello) -> dict[str, list[tuple[int, int]]]:
        """Return the ranges that the island must upload, and store its record once there are none."""
        member = hello.member
        island = hello.member.island
        is_offered = 0 < hello.record_bytes <= MAX_PACKED_BYTES and self._received.get(island) != member
        if not (is_offered and self._store.needs_record(hello.spec.settings)):
            self._coming.pop(island, None)
            return {}
        if (upload := self.of(member)) is None:
            upload = Upload(hello.record_bytes)
            self._coming[island] = (member, upload)
        if ranges := upload.missing():
            return {MODEL_RECORD: ranges}
        del self._coming[island]
        self._received[island] = member
        self._store.writes.submit(partial(self._keep, island, upload))
        return {}

    def _keep(self, island: int, upload: Upload) -> None:
        """Unpack a record for the store. That can take seconds, so it must not run on the event loop."""
        try:
            self._store.keep_record(ModelRecord.unpack(bytes(upload.room(0, upload.nbytes))))
        except ValueError as error:  # training does not depend on it
            logger.warning("the model record of island %d cannot be read: %s", island, error)

    def of(self, member: Member) -> Upload | None:
        """Return the buffer for the member's record, if that was requested."""
        sender, upload = self._coming.get(member.island, (None, None))
        return upload if sender == member else None


class Handshake:
    """Takes islands from their first request to membership. With ``gathering``, a stored run waits for all of them.

    An island repeats ``join`` until the reply is `TakeState`, downloads the state that ``offer`` describes, and calls
    ``admit``. Only an island that was offered the state is admitted. Used on the hub's event loop.
    """

    def __init__(self, hub: HubContext, gathering: bool) -> None:
        self._hub = hub
        self._run = hub.run
        self._membership = hub.membership
        self.snapshots = PinnedSnapshots(hub.now)
        self.uploads = StateUploads(hub.run.backend)
        self.records = RecordUploads(hub.run.store)
        self._gathering = gathering
        self._start_step = 0  # run progress at which the initial members begin

    def join(self, entry: MemberEntry, hello: Hello, policy: RoundPolicy) -> JoinReply:
        """See ``Hub.join``. Raises RequestError."""
        if entry.phase is Phase.MEMBER:  # duplicate request
            return self._offer_state(entry)
        mine = self._run.state.describe() if self._run.state else None
        if mine is not None:
            try:
                require_one_beginning(hello.state, mine)
            except UserError as error:
                raise RequestError("refused", str(error)) from None
        is_outdated = mine is not None and later(mine, hello.state)
        ran_ahead = is_outdated and hello.step > policy.last_valid_step()
        entry.state = hello.state
        entry.step = hello.step
        entry.offered = False
        if generation_of(hello.state) < self._generation:
            # A rejoin in the background would keep the discarded weights. The error makes the island join again.
            if hello.rejoins:
                self.require_generation(generation_of(hello.state))
            entry.step = 0
            ran_ahead = True
        # Work on an outdated model may be dropped, so its steps must not use up those of the run.
        entry.limit = 0 if ran_ahead else None
        entry.overdue = entry.overdue or hello.overdue
        if not policy.release(hello.member):
            return Wait("the merge of a delta that this island sent before it restarted")
        if owed := self.uploads.owed(hello.member, hello.spec.sizes) or self.records.missing(hello):
            return SendState(owed)
        return self._agree_on_state(entry, mine, policy)

    def _agree_on_state(
        self, entry: MemberEntry, mine: Mapping[str, Any] | None, policy: RoundPolicy
    ) -> JoinReply:
        """Choose between the joiner's state and the hub's, which ``mine`` describes, and tell the policy of a change."""
        generation = self._generation
        held = self._run.state
        followers = [each.member.island for each in self._membership.all() if each.offered]
        if mine is None:
            reply = self._bootstrap(entry)
        elif not self._membership.members and not self._run.open:
            reply = self._resume(entry)
        elif keeps_own(entry.state, mine, self._run.clock):
            reply = self._overtake(entry)
        else:
            return self._offer_state(entry)
        if self._run.state is not held:
            policy.overtaken(followers)
        if self._generation != generation:
            self._discard_deltas(policy)
        if isinstance(reply, TakeState):
            policy.resume()
        return reply

    @property
    def _generation(self) -> int:
        return self._run.state.generation if self._run.state else 0

    def require_generation(self, generation: int) -> None:
        """Raise RequestError if the run was rolled back after a state of this generation."""
        if (state := self._run.state) is not None and generation < state.generation:
            raise RequestError("rolled_back", f"the run was rolled back to step {state.rollbacks[-1].step}")

    def roll_back(self, state: OuterState, policy: RoundPolicy) -> None:
        """Continue from a state of a later generation. No merge may be running."""
        self._adopt_state(state)
        self._discard_deltas(policy)
        policy.resume()

    def _adopt_state(self, state: OuterState, source: MemberEntry | None = None) -> None:
        """After a rollback, the islands that were offered the previous state must join again."""
        generation = self._generation
        self._run.adopt(state)
        if state.generation == generation:
            return
        self._hub.recovery.abandon()
        for entry in self._membership.all():
            if entry is source or self._membership.holder(entry.member.island) is None:
                continue
            if entry.offered or generation_of(entry.state) < state.generation:
                entry.step = 0
                entry.limit = 0
            if entry.offered:
                self._membership.give_up(entry.member.island, "the run was rolled back")

    def _discard_deltas(self, policy: RoundPolicy) -> None:
        for entry in self._membership.all():
            policy.discard(entry.member.island)

    def admit(self, member: Member, slot: int, warming: bool = False) -> Admitted:
        """See ``Hub.admit``."""
        entry = self._membership[member]
        self.snapshots.done(member)
        if entry.phase is not Phase.MEMBER:
            self._membership.offered(member)
            entry.phase = Phase.MEMBER
            entry.slot = slot  # its heartbeats may have described the state that it has since replaced
            if self._hub.recovery.back(member.island):
                # The open slots of a restarted hub are already waiting for this island.
                entry.first = slot
            elif not entry.initial:
                # Slots that began without the island do not wait for it.
                entry.first = max([slot, *(s + 1 for s in self._run.open)])
                entry.warming = warming
                # An island that comes back with an outdated state has nothing to merge until it has healed.
                entry.straggling = not warming and self._has_missed_slot(member.island, slot)
                entry.late = any(other.stepped is not None for other in self._membership.members.values())
        elif entry.warming and not warming and slot > entry.first:
            entry.warming = entry.straggling = False  # it has compiled and caught up
        entry.slot = max(entry.slot, slot)
        self.uploads.drop(member)
        self._membership.heartbeat(member, 0.0)
        return Admitted(self._step_for(entry), self.expected_islands(), late=not entry.initial)

    def _has_missed_slot(self, island: int, since: int) -> bool:
        """Return whether a slot from ``since`` on has committed without the island."""
        later = (record for slot, record in self._run.records.items() if slot >= since)
        return any(record.status == "committed" and island not in record.takers for record in later)

    def _bootstrap(self, entry: MemberEntry) -> JoinReply:
        """Bootstrap the run from the island with the longest history, once enough islands have joined."""
        first = self._bootstrap_source()
        if first is None:
            return self._wait_for_islands()
        if (origin := origin_of(first.state)) and origin.weights == AWAITED:
            return self._wait_for_islands(
                "an island that has the initial weights (checkpoint.initial_load_path)"
            )
        if first is not entry:
            return Wait(f"island {first.member.island} to upload the run's state", awaited=Awaited.STATE)
        # Enough islands have come. If some die during the upload, its sender could report a timeout through a spool only
        # by cancelling the upload.
        entry.overdue = True
        return self._adopt(entry)

    def _bootstrap_source(self) -> MemberEntry | None:
        assert self._run.spec is not None
        return self._membership.bootstrap_source(self._run.spec.islands, self._run.spec.found)

    def _wait_for_islands(self, goal: str = "") -> Wait:
        assert self._run.spec is not None
        here = self._membership.alive(Phase.JOINING)
        islands = ", ".join(str(entry.member.island) for entry in here)
        goal = goal or f"{self._run.spec.islands} islands"
        why = f"{goal}; islands present: {islands}"
        return Wait(why, present=len(here), awaited=Awaited.FOUNDERS)

    def _start_together(self) -> None:
        """Make the joining islands initial members: the next slot waits for each of them, and none skips a step."""
        assert self._run.state is not None
        entries = self._membership.of(Phase.JOINING)
        for entry in entries:
            entry.initial = True
            entry.first = self._run.state.slot
        current = [entry.step for entry in entries if entry.state["slot"] == self._run.state.slot]
        self._start_step = max(current, default=0) or self.step
        self._gathering = False

    def _is_starting(self, entry: MemberEntry) -> bool:
        """Whether the island is an initial member whose first slot has not ended."""
        return entry.initial and self._run.state is not None and self._run.state.slot <= entry.first

    def _resume(self, entry: MemberEntry) -> JoinReply:
        """Handle a join while no island is training. An island may hold newer state than the hub."""
        assert self._run.state is not None
        mine = self._run.state.describe()
        joining = self._membership.alive(Phase.JOINING)
        if is_over(mine, self._run.clock):
            # A finished run's state is final. Only a rollback replaces it.
            joining = [each for each in joining if generation_of(each.state) > self._generation]
        holders = [each.member.island for each in joining if later(each.state, mine)]
        if entry.member.island in holders:
            return self._adopt(entry)
        if holders:
            return Wait(f"islands {holders} to upload their newer state", awaited=Awaited.STATE)
        if self._gathering and joining and self._bootstrap_source() is None:
            return self._wait_for_islands()
        if awaited := self._hub.recovery.awaits(self._run.state, entry.member.island):
            return Wait(f"islands {awaited}, which may hold later state", awaited=Awaited.STATE)
        # Only now is it certain that no island will supply the commits that the hub's state lacks.
        self._run.forget_lost_slots()
        if self._gathering:
            self._start_together()
        return self._offer_state(entry)

    def _overtake(self, entry: MemberEntry) -> JoinReply:
        """Adopt the island's longer history after the run restarted from older state. The other islands then heal."""
        if self._run.pause_merges():
            return Wait("a merge to finish before the hub adopts this island's longer history")
        return self._adopt(entry)

    def _adopt(self, entry: MemberEntry) -> JoinReply:
        """Adopt the island's state where its history is longer, requesting any missing tensors."""
        run = self._run
        assert run.spec is not None
        bootstrap = run.state is None
        state = (run.state or run.spec.blank()).copy()
        if missing := self.uploads.adopt(entry.member, state, entry.state, bootstrap=bootstrap):
            return SendState(missing)
        if state.origin and not state.origin.began:
            state.origin = state.origin.at(time.time())
        self._adopt_state(state, entry)
        if bootstrap:
            self._start_together()
        return self._resume(entry)

    def _offer_state(self, entry: MemberEntry) -> TakeState:
        entry.offered = True
        return TakeState()

    def offer(self, member: Member) -> StateOffer:
        """Pin and describe the current state; ``snapshots`` serves its tensors by key. Raises RequestError."""
        entry = self._membership.offered(member)
        is_starting = entry.phase is Phase.JOINING and self._is_starting(entry)
        settled = not any(number < entry.first for number in self._run.open)
        return self._pin_state(member, self._start_step if is_starting else self.step, settled=settled)

    def offer_early(self, member: Member) -> StateOffer | None:
        """Like ``offer``, for a job that has yet to join. Return None rather than disturb a joiner's download."""
        if self.snapshots.is_read_by(member) or not self.snapshots.has_room():
            return None
        offer = self._pin_state(member, self.step, settled=False)
        self.snapshots.early.add(member)
        return offer

    def _pin_state(self, member: Member, step: int, *, settled: bool) -> StateOffer:
        assert self._run.state is not None
        return StateOffer(
            settled=settled,
            key=self.snapshots.put(self._run.state, member),
            state=self._run.state.describe(),
            tensors=sorted(self._run.state.tensors()),
            step=step,
            present=self.expected_islands(),
            receipts=self._run.receipts_of(member.island),
            log=True,
        )

    @property
    def step(self) -> int:
        """The run step of the most advanced island."""
        entries = self._membership.of(Phase.MEMBER) + self._membership.of(Phase.JOINING)
        # The islands present before a hub restart may be gone.
        slots = self._run.clock.due(self._run.state.slot - 1) if self._run.spec and self._run.state else 0
        return max([slots, *(entry.progress for entry in entries)])

    def _step_for(self, entry: MemberEntry) -> int:
        """Choose a joiner's start step: level with the others, so that they do not wait, but before its first slot."""
        if entry.initial:
            return self._start_step if self._is_starting(entry) else self.step
        others = max((each.expected(self._hub.now()) for each in self._membership.alive()), default=0)
        before_first_slot = self._run.clock.due(entry.first) - 1
        return max(self.step, min(others, before_first_slot))

    def expected_islands(self) -> list[int]:
        """List the members, and the islands that slots wait for before they are admitted."""
        starting = {
            entry.member.island for entry in self._membership.of(Phase.JOINING) if self._is_starting(entry)
        }
        return sorted(self._membership.members.keys() | self._hub.recovery.returning | starting)
