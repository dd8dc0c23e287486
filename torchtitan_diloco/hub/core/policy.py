"""Round policies, which decide when a slot is merged and with whom: their interface, and the barrier."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from torchtitan_diloco.hub.core.membership import Membership, Timeouts
from torchtitan_diloco.hub.core.recovery import Recovery
from torchtitan_diloco.hub.core.run import REMEMBERED, HubRun
from torchtitan_diloco.hub.core.slot import OpenSlot
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.hub_protocol import Behind, Unknown, Withdrawn
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.outcome import Cause
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.state import OuterState


@dataclass(slots=True)
class HubContext:
    """The parts of a hub that its round policy and its join handshake work with."""

    run: HubRun
    membership: Membership
    recovery: Recovery
    timeouts: Timeouts
    now: Callable[[], float]


class SlotFailure(NamedTuple):
    """A slot that has nothing to merge."""

    slot: OpenSlot
    takers: tuple[int, ...]
    cause: Cause


class RoundPolicy(ABC):
    """Collects deltas and selects each slot's participants. Requests come from admitted members and are idempotent.

    A policy never changes the outer state: the coordinator finalizes its slots. Used on the hub's event loop.
    """

    schedules = False
    """Whether the hub opens the slots. Islands then keep training while it is away, and read results from its log."""

    def __init__(self, hub: HubContext) -> None:
        self._hub = hub
        self._run = hub.run
        self._membership = hub.membership

    @property
    def _state(self) -> OuterState:
        assert self._run.state is not None
        return self._run.state

    @abstractmethod
    def announce(self, member: Member, header: Header) -> dict[str, Any]:
        """Accept a delta's header and return ``outcome``."""

    @abstractmethod
    def upload(self, member: Member, number: int, nbytes: int | None = None) -> Upload:
        """Return the buffer for a payload of ``nbytes`` bytes. Raises RequestError if it is not wanted."""

    @abstractmethod
    def outcome(self, member: Member, number: int) -> dict[str, Any]:
        """Return a delta's ``SlotReply``, or its slot's ``SlotRecord``, as JSON data."""

    @abstractmethod
    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        """Remove a delta unless its merge has begun, and return its outcome."""

    @abstractmethod
    def advance(self) -> SlotFailure | None:
        """Select the next slot's participants if it is ready. The hub merges it, or fails it if it is returned."""

    @abstractmethod
    def finalized(self, record: SlotRecord) -> None:
        """Learn of a slot's outcome."""

    @abstractmethod
    def drop(self, member: Member) -> None:
        """Stop waiting for a departed member."""

    @abstractmethod
    def last_valid_step(self) -> int:
        """Return the highest step that a joiner with an outdated anchor may bring to the run."""

    def deadline(self) -> float | None:
        """Return when ``advance`` must be called even if no request arrives."""
        return None

    def arrived(self) -> bool:
        """Learn that a payload is complete. Return whether to call ``advance`` now, instead of at the next tick."""
        return True

    def discard(self, island: int) -> None:  # noqa: B027 - only a policy that keeps deltas between slots needs it
        """Discard the deltas of an evicted island."""

    def overtaken(self, islands: Iterable[int]) -> None:  # noqa: B027 - likewise
        """Learn that a joiner's longer history has replaced the state from which these islands were training."""

    def release(self, joiner: Member) -> bool:
        """Return whether the joiner's earlier incarnations have no delta left in an open slot.

        The joiner would otherwise take such a delta's result for that of its own.
        """
        senders = (sender for slot in self._run.open.values() for sender in slot.headers)
        return not any(sender.island == joiner.island and sender != joiner for sender in senders)

    def resume(self) -> None:  # noqa: B027 - only a policy with a schedule needs it
        """Continue from a stored or adopted state."""


class BarrierRounds(RoundPolicy):
    """The policy of DiLoCo and local SGD: only a timeout or a departure lets a slot proceed without a member.

    A slot opens with its first header, and selects participants once every member has sent one. Only the oldest open slot
    does so, since it may change the anchor of a later one. Slots are merged in order, when their payloads are complete. An
    island that misses a commit heals from the hub's state. Used on the hub's event loop.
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
            # A header after the selection takes no part. If the slot commits without its island, that one heals.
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
        # A repeated request gets the same buffer, so an interrupted upload goes on where it stopped.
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
        # Open slots are not saved, so after a restart of the hub this answer makes the island send its header again.
        if slot is None:
            return Unknown().to_json()
        return slot.standing(member, self._missing_headers(slot), self._run.nbytes(number))

    def _missing_headers(self, slot: OpenSlot) -> list[int]:
        """List islands whose header is awaited. One that withdrew counts until it leaves: the others may be stopping too."""
        heard = {member.island for member in slot.headers}
        return sorted((self._hub.recovery.returning | set(self._membership.awaited(slot.slot))) - heard)

    def withdraw(self, member: Member, number: int) -> dict[str, Any]:
        slot = self._run.open.get(number)
        # A merge that has begun cannot give a delta back, so the island must then await the result.
        if slot is not None and not slot.merging:
            slot.remove(member)
            self._withdrawn.add((number, member))
            self._run.close_empty_slots()
        return self.outcome(member, number)

    def drop(self, member: Member) -> None:
        for slot in self._run.open.values():
            slot.drop(member)
        self._run.close_empty_slots()

    def stalled_s(self) -> float:
        """Return the longest stall of an island whose header or payload the oldest open slot awaits."""
        slot = self._run.open.get(min(self._run.open, default=-1))
        if slot is None or slot.merging:
            return 0.0
        needs_steps = slot.participants is None
        awaited = self._missing_headers(slot) if needs_steps else slot.uploading()
        return max(
            (self._membership.stalled_s(each, needs_steps=needs_steps) for each in awaited), default=0.0
        )

    def advance(self) -> SlotFailure | None:
        run = self._run
        membership = self._membership
        slot = run.open.get(min(run.open, default=-1))
        if slot is None or slot.participants is not None:
            return None
        waited_s = self._hub.now() - slot.began
        membership.skip_stragglers(membership.compiling(self._missing_headers(slot), waited_s))
        membership.skip_stragglers(membership.hung(self._missing_headers(slot), slot.by_island()))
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
