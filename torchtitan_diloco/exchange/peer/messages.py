"""An island's state for one slot attempt, and the effects that the protocol returns to its transport."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

import torch

from torchtitan_diloco.exchange.peer.peer_messages import Epoch, Message
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.merge.slices import Division
from torchtitan_diloco.outer.quorum import Header, Member, ParticipantSet
from torchtitan_diloco.outer.state import OuterStep, OuterStepResult

Stage = Literal["whole", "slices", "merged"]
"""Transfer stage: whole payloads to all members, or slices to their owners followed by merged slices to all."""


class Phase(Enum):
    """What an attempt waits for. RESOLVE follows CONFIRM only if a member was lost. The values appear in messages."""

    HEADERS = "headers"
    BULK = "bulk"
    CONFIRM = "confirm"
    RESOLVE = "outcome"


@dataclass(frozen=True, slots=True)
class Send:
    to: Member
    message: Message


@dataclass(frozen=True, slots=True)
class Transfer:
    """Exchange parts among ``members``, then call ``bulk_done`` or ``bulk_failed`` exactly once.

    Attributes:
        fragment: Has at most one transfer in progress.
        whole: Whether all members of the epoch participate.
        sends: One 1-D uint8 part per member, in member order. This island's own part stays local.
        sizes: Bytes expected from each member.
    """

    attempt: tuple[int, str]
    stage: Stage
    fragment: int
    members: tuple[Member, ...]
    whole: bool
    sends: tuple[torch.Tensor, ...]
    sizes: tuple[int, ...]

    def traffic(self, me: Member) -> tuple[int, int]:
        """Bytes that this island sends to others, and receives from them."""
        others = [i for i, member in enumerate(self.members) if member != me]
        return sum(self.sends[i].nbytes for i in others), sum(self.sizes[i] for i in others)


@dataclass(frozen=True, slots=True)
class Abandon:
    """Cancel this attempt's transfer and ignore its result."""

    attempt: tuple[int, str]


@dataclass(frozen=True, slots=True)
class Renew:
    """Ask for a new membership epoch, since the present one cannot be used again."""


@dataclass(frozen=True, slots=True)
class Finished:
    outcome: Outcome


Effect = Send | Transfer | Abandon | Renew | Finished


@dataclass(slots=True)
class Offer:
    """An open slot and its current attempt. Only the thread that feeds ``SlotProtocol`` touches it.

    Attributes:
        serial: That of this attempt's ``Announce``.
        broken: The epochs of the current members in which the transfer failed.
        epoch: None while the slot waits for an epoch that it has not used yet.
        confirms: The confirmed digests, by island.
        answers: The islands that have answered that they do not know the outcome either.
    """

    header: Header
    payload: torch.Tensor
    outer_step: OuterStep
    serial: int = 0
    broken: set[str] = field(default_factory=set)
    phase: Phase = Phase.HEADERS
    epoch: Epoch | None = None
    waits: int = 0  # ticks without an epoch to attempt it under
    participants: ParticipantSet | None = None
    stage: Stage = "whole"
    division: Division | None = None  # of the result among the owners of slices, if they merge
    advance: OuterStepResult | None = None
    digest: str = ""  # digest of the result, sent in the confirmation
    weights: tuple[float, ...] = ()
    confirms: dict[int, str] = field(default_factory=dict)
    answers: set[int] = field(default_factory=set)

    @property
    def slot(self) -> int:
        return self.header.slot

    @property
    def attempt(self) -> tuple[int, str] | None:
        """The current attempt: slot and epoch."""
        return None if self.epoch is None else (self.slot, self.epoch.id)

    @property
    def confirming(self) -> bool:
        """Whether this island has sent its confirmation, so that others may commit."""
        return self.phase in (Phase.CONFIRM, Phase.RESOLVE)

    def others(self, me: Member) -> list[Member]:
        """The other members this attempt needs."""
        assert self.epoch is not None
        needed = self.participants.members if self.participants else self.epoch.islands()
        return [m for m in self.epoch.members if m != me and m.island in needed]
