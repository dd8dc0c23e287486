"""The values that the slot protocol works with.

A ``Message`` goes to another island over the control plane, and has a JSON form. An ``Effect`` is an instruction that the
protocol returns to its transport. An ``Offer`` is an island's state for one slot, from which its transfers are planned.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from enum import Enum
from typing import Any, Literal, cast

import torch

from torchtitan_diloco.exchange.transport import Merge, Outcome
from torchtitan_diloco.outer.merge.merger import MAX_UNSLICED_ISLANDS, Division, slice_owners
from torchtitan_diloco.outer.merge.tensor_merger import TensorMerger
from torchtitan_diloco.outer.quorum import Header, Member, ParticipantSet
from torchtitan_diloco.outer.state import OuterStep, OuterStepResult

Status = Literal["committed", "void", "undecided", "failed", "behind"]
Stage = Literal["whole", "slices", "merged"]
"""Transfer stage: whole payloads to all members, or slices to their owners followed by merged slices to all."""


@dataclass(frozen=True, slots=True)
class Epoch:
    """A membership on which all of its members agree. ``id`` is never used twice in a run."""

    id: str
    members: tuple[Member, ...]

    def islands(self) -> tuple[int, ...]:
        return tuple(member.island for member in self.members)


@dataclass(frozen=True, slots=True)
class Announce:
    """Header of the sender for a slot under an epoch.

    Attributes:
        serial: Orders the sender's announcements.
        floor: The sender will not attempt slots below it any more.
        open_before: As in ``Offer``. Unlike ``floor``, it stays the same when the announcement is repeated.
    """

    epoch: str
    slot: int
    serial: int
    floor: int
    header: Header
    open_before: int = 0


@dataclass(frozen=True, slots=True)
class Confirm:
    """Confirms a merge with the result's ``digest``, or aborts the attempt (None, with a reason)."""

    epoch: str
    slot: int
    digest: str | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Ask:
    """Requests the outcome of the attempt at ``slot`` under ``epoch``."""

    epoch: str
    slot: int


@dataclass(frozen=True, slots=True)
class Answer:
    """The sender's knowledge of that attempt.

    committed: with this digest. void: the sender has not confirmed it and never will. undecided: confirmed, outcome
    unknown. failed: the slot was given up. behind: the slot was committed without the asker.
    """

    epoch: str
    slot: int
    status: Status
    digest: str = ""


Message = Announce | Confirm | Ask | Answer
_KINDS: dict[str, type[Message]] = {"announce": Announce, "confirm": Confirm, "ask": Ask, "answer": Answer}
_NAMES = {cls: name for name, cls in _KINDS.items()}


def to_json(message: Message) -> dict[str, Any]:
    header = {"header": message.header.to_json()} if isinstance(message, Announce) else {}
    return {"kind": _NAMES[type(message)], **asdict(message), **header}


def from_json(data: Mapping[str, Any]) -> Message:
    """Raises ValueError when ``data`` is not a well-formed message."""
    values = dict(data)
    cls = _KINDS.get(str(values.pop("kind", None)))
    try:
        if cls is None:
            raise ValueError(f"unknown kind of message {data.get('kind')!r}")
        if cls is Announce:
            values["header"] = Header.from_json(values["header"])
        message = cls(**values)
    except (TypeError, KeyError) as error:
        raise ValueError(f"malformed message: {error}") from error
    if not isinstance(message.slot, int) or not isinstance(message.epoch, str):
        raise ValueError(f"malformed message: slot {message.slot!r}, epoch {message.epoch!r}")
    return message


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
        lane: Names the connections to use. A lane has at most one transfer in progress; see `lane_of`.
        whole: Whether all members of the epoch participate.
        sends: One 1-D uint8 part per member, in member order. This island's own part stays local.
        sizes: Bytes expected from each member.
    """

    attempt: tuple[int, str]
    stage: Stage
    lane: int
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
        original: The payload as the island's gateways still hold it, so that a merge need not send it back to them.
        open_before: How many slots earlier the island's oldest open slot was, when it offered this one.
        serial: That of this attempt's ``Announce``.
        broken: The epochs of the current members in which the transfer failed.
        epoch: None while the slot waits for an epoch that it has not used yet.
        confirms: The confirmed digests, by island.
        answers: The islands that have answered that they do not know the outcome either.
    """

    header: Header
    payload: torch.Tensor
    outer_step: OuterStep
    original: torch.Tensor | None = None
    open_before: int = 0
    serial: int = 0
    broken: set[str] = field(default_factory=set)
    phase: Phase = Phase.HEADERS
    epoch: Epoch | None = None
    waits: int = 0  # ticks without an epoch to attempt it under
    participants: ParticipantSet | None = None
    lane: int = 0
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


def lane_of(fragment: int, open_before: int) -> int:
    """Return a lane that no open slot uses. ``open_before`` is the largest that any member has announced.

    Each lane costs connections and threads, and usually only two slots are open. So the fragments take turns on lanes 0
    and 1, and use a lane of their own only while the turn's previous slot may be open.
    """
    # With an odd number of fragments, the slot before fragment 0 has the same turn.
    is_turn_free = open_before <= min(fragment, 1)
    return fragment % 2 if is_turn_free else 2 + fragment


def first_transfer(offer: Offer, island: int, merge: Merge) -> Transfer:
    """Plan the first transfer after participants are selected. All members compute the same plan.

    Few islands exchange whole payloads. Many send slices to their owners, and ``second_transfer`` brings them back.
    """
    assert offer.participants is not None
    members = offer.participants.members
    contributors = offer.participants.contributors
    sizes, result_sizes = _slice_sizes(merge, offer.header.fragment, offer.slot, len(members))
    stage: Stage = "whole"
    size = offer.payload.nbytes
    sends = [offer.payload] * len(members)
    if sizes:
        division = Division(slice_owners(members, len(sizes)), sizes)
        stage = "slices"
        offer.division = Division(division.owners, result_sizes)
        size = division.nbytes(island)
        sends = [division.part(offer.payload, i) for i in members]
    # A non-contributing member receives the result and owns slices, but sends no delta.
    if island not in contributors:
        sends = [offer.payload[:0]] * len(members)
    return _transfer(offer, stage, sends, [size if i in contributors else 0 for i in members])


def second_transfer(offer: Offer, part: torch.Tensor) -> Transfer:
    """Plan the all-gather of the merged slices."""
    assert offer.participants is not None and offer.division is not None
    coming = [offer.division.nbytes(i) for i in offer.participants.members]
    return _transfer(offer, "merged", [part] * len(coming), coming)


def _slice_sizes(
    merge: Merge, fragment: int, slot: int, members: int
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the slice sizes of a payload and of the result. Both are empty if every member merges for itself."""
    merger = cast(TensorMerger, merge)  # the widest interface; a plug-in's may have only that of ``Merge``
    if getattr(merge, "needs_owners", False):
        return merger.sizes(fragment, slot), merger.result_sizes(fragment, slot)
    # Each of M islands sends M - 1 payloads in an all-gather, but only 2 (M - 1) / M through owners.
    sizes = merge.sizes(fragment) if members > MAX_UNSLICED_ISLANDS else ()
    if len(sizes) <= 1:
        return (), ()
    result_sizes = merger.result_sizes(fragment, slot) if hasattr(merge, "result_sizes") else sizes
    return sizes, result_sizes


def _transfer(offer: Offer, stage: Stage, sends: Sequence[torch.Tensor], sizes: Sequence[int]) -> Transfer:
    assert offer.epoch is not None and offer.participants is not None
    offer.stage = stage
    members = tuple(m for m in offer.epoch.members if m.island in offer.participants.members)
    return Transfer(
        (offer.slot, offer.epoch.id),
        stage,
        offer.lane,
        members,
        whole=members == offer.epoch.members,
        sends=tuple(sends),
        sizes=tuple(sizes),
    )
