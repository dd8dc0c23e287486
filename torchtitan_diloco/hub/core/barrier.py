"""The round policy of DiLoCo and local SGD: every slot waits for all members.

A slot opens with its first header. Participants are selected once every member has sent a header. Slots are merged in
order, when their payloads are complete. An island that misses a commit heals from the hub's state.
"""

from typing import Any

from torchtitan_diloco.hub.core.policy import HubContext, RoundPolicy, SlotFailure
from torchtitan_diloco.hub.core.run import REMEMBERED
from torchtitan_diloco.hub.core.slot import OpenSlot
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.hub_protocol import Behind, Unknown, Withdrawn
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.quorum import Header, Member


class BarrierRounds(RoundPolicy):
    """Islands open the slots, and only a timeout or a departure lets one proceed without a member.

    Only the oldest open slot selects participants, since it may change the anchor of a later one. Used on the hub's
    event loop.
    """

    def __init__(self, hub: HubContext) -> None:
        super().__init__(hub)
        self._withdrawn: set[tuple[int, Member]] = set()

    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        entry = self._membership[member]
        is_current = header.slot >= self._state.slot
        self._withdrawn.discard((header.slot, member))
        if is_current or not entry.warming:  # otherwise it catches up first
            entry.warming = entry.straggling = False
        if is_current and header.slot not in self._run.records:
            slot = self._run.open_slot(header.slot)
            if slot.participants is None:
                slot.add_header(member, header)
        return self.outcome(member, header.slot)

    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        slot = self._run.open.get(number)
        if slot is None or slot.merging or member not in slot.headers:
            raise RequestError("gone", f"slot {number} does not accept a payload from island {member.island}")
        expected = self._run.nbytes(number)
        if nbytes not in (None, expected):
            raise RequestError("malformed", f"a payload of slot {number} has {expected} bytes, not {nbytes}")
        if member not in slot.uploads:
            slot.uploads[member] = self._run.backend.upload("payload", slot.fragment, expected, member)
        return slot.uploads[member]

    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        record = self._run.records.get(number)
        slot = self._run.open.get(number)
        if record is not None:
            if member.island in record.takers:
                return record.to_json()
            return Behind("the slot was settled without this island").to_json()
        if (number, member) in self._withdrawn:
            return Withdrawn().to_json()
        if number < self._state.slot:
            return Behind("the run is past the slot").to_json()
        if slot is None:
            return Unknown().to_json()
        return slot.standing(member, self._missing_headers(slot), self._run.nbytes(number))

    def _missing_headers(self, slot: OpenSlot) -> list[int]:
        """List islands whose header is awaited. One that withdrew counts until it leaves: the others may be stopping too."""
        heard = {member.island for member in slot.headers}
        return sorted((self._hub.recovery.returning | set(self._membership.awaited(slot.slot))) - heard)

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        slot = self._run.open.get(number)
        if slot is not None and not slot.merging:
            slot.remove(member)
            self._withdrawn.add((number, member))
            self._run.close_empty_slots()
        return self.outcome(member, number)

    def drop(self, member: Member) -> None:
        for slot in self._run.open.values():
            slot.drop(member)
        self._run.close_empty_slots()

    def advance(self) -> SlotFailure | None:
        run = self._run
        membership = self._membership
        slot = run.open.get(min(run.open, default=-1))
        if slot is None or slot.participants is not None:
            return None
        waited_s = self._hub.now() - slot.began
        membership.skip_stragglers(membership.compiling(self._missing_headers(slot), waited_s))
        if missing := self._missing_headers(slot):
            window_s = membership.window_s(missing, run.clock.every(slot.slot))
            if waited_s < self._hub.timeouts.header_timeout_s(window_s):
                return None
            # The others pay this timeout once, not at every slot.
            membership.skip_stragglers(missing)
        assert run.spec is not None
        current, cause = slot.select(self._state, run.spec.weight)
        return SlotFailure(slot, current, cause) if cause else None

    def finalized(self, record: SlotRecord) -> None:
        self._withdrawn = {
            (slot, member) for slot, member in self._withdrawn if slot > record.slot - REMEMBERED
        }

    def last_valid_step(self) -> int:
        assert self._run.spec is not None
        return self._run.clock.due(self._state.slot) + self._run.spec.overlap
