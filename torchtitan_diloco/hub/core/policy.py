"""The interface of a round policy, which decides when a slot is merged and with whom."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from torchtitan_diloco.hub.core.membership import Membership
from torchtitan_diloco.hub.core.recovery import Recovery
from torchtitan_diloco.hub.core.run import HubRun
from torchtitan_diloco.hub.core.slot import OpenSlot
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.net.hub_messages import SlotRecord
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
        """Return whether the outcomes of the joiner's earlier incarnations allow it to join."""
        return True

    def resume(self) -> None:  # noqa: B027 - only a policy with a schedule needs it
        """Continue from a stored or adopted state."""
