"""The result of a slot, shared by all its members."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache

from torchtitan_diloco.outer.amendments import Changes
from torchtitan_diloco.outer.leases import Request
from torchtitan_diloco.outer.outliers import parse_outliers

# These sentences are part of the protocol: released islands and hubs send them, and refuse a record with more fields.
IDLE = "no island has made a step since it last applied the fragment"
NO_FINITE_DELTA = "no delta is finite"
NOT_FINITE = "the outer step is not finite"


class Failure(Enum):
    """The reasons for a failed slot that an island acts on."""

    IDLE = auto()
    """There was nothing to merge, as at the end of a run with overlap. This is harmless."""
    NO_FINITE_DELTA = auto()
    OUTER_STEP_NOT_FINITE = auto()


_FAILURES = {
    IDLE: Failure.IDLE,
    NO_FINITE_DELTA: Failure.NO_FINITE_DELTA,
    NOT_FINITE: Failure.OUTER_STEP_NOT_FINITE,
}


@dataclass(frozen=True, slots=True)
class Reason:
    """The meaning of a slot's ``reason``.

    Attributes:
        failure: None if the slot has not failed, or if its sentence is only for people.
        outliers: The islands whose deltas have an abnormal norm, each with an explanation.
    """

    failure: Failure | None
    outliers: Mapping[int, str]


@lru_cache(maxsize=64)
def parse_reason(sentence: str) -> Reason:
    """Translate the sentence of a peer, a hub or a plug-in's transport. No other code may decide by its words."""
    return Reason(_FAILURES.get(sentence), parse_outliers(sentence))


@dataclass(frozen=True, slots=True)
class SlotResult:
    """The agreed result of a slot.

    Attributes:
        participants, weights: The islands whose deltas were merged, and their weights.
        tokens: Tokens behind those deltas.
        positions, skipped: Committed stream positions and ends of skipped ranges, by island.
        members: All recipients of the result, with their shards.
        contested: See ``quorum.ParticipantSet``.
        present: The islands present when the slot ended.
        reason: Why the slot failed, or which of its deltas are outliers, as a sentence for the wire and the log.
            Code reads ``failure`` and ``outliers`` instead.
        asked: Amendments that the slot adopts if it commits.
        requests: The members' requests for leases, with elastic data.
    """

    slot: int
    status: str
    participants: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()
    tokens: int = 0
    positions: dict[int, dict[str, int]] = field(default_factory=dict)
    skipped: dict[int, dict[str, int]] = field(default_factory=dict)
    members: dict[int, dict[str, str]] = field(default_factory=dict)
    contested: tuple[int, ...] = ()
    present: tuple[int, ...] = ()
    reason: str = ""
    asked: Mapping[str, Changes] = field(default_factory=dict)
    requests: Mapping[int, Request] = field(default_factory=dict, kw_only=True)

    @property
    def failure(self) -> Failure | None:
        """Why the slot failed, if an island acts on that reason."""
        return parse_reason(self.reason).failure

    @property
    def empty(self) -> bool:
        """Whether there was nothing to merge. The protocol ends such a slot as "failed", but it is not reported as one."""
        return self.status == "failed" and self.failure is Failure.IDLE

    @property
    def outliers(self) -> dict[int, str]:
        """The islands whose deltas have an abnormal norm, with the reasons."""
        return dict(parse_reason(self.reason).outliers)

    @property
    def rejected(self) -> list[int]:
        """The outliers that were left out of the merge."""
        return [island for island in self.outliers if island not in self.participants]

    @property
    def advanced(self) -> dict[str, int]:
        """Stream positions after a committed slot, including skipped samples."""
        return {name: end for positions in self.positions.values() for name, end in positions.items()}
