"""The outcome of a slot: the result that all its members share, and the hub's receipt for each delta."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from msgspec import Struct

from torchtitan_diloco.outer.history.amendments import Changes
from torchtitan_diloco.outer.outliers import describe_outliers
from torchtitan_diloco.outer.samples.leases import Request


class Failure(Enum):
    """The kinds of failed slots that an island acts on. The values are sent and stored."""

    IDLE = "idle"
    """There was nothing to merge, as at the end of a run with overlap. This is harmless."""
    NO_FINITE_DELTA = "no_finite_delta"
    OUTER_STEP_NOT_FINITE = "outer_step_not_finite"


class Cause(NamedTuple):
    """The fields of a `SlotResult` that say why the slot failed, or which of its deltas are outliers."""

    reason: str
    failure: Failure | None = None
    outliers: Mapping[int, str] = {}

    @classmethod
    def of_outliers(cls, outliers: Mapping[int, str]) -> "Cause":
        return cls(describe_outliers(outliers), outliers=dict(outliers))


IDLE = Cause("no island has made a step since it last applied the fragment", Failure.IDLE)
NO_FINITE_DELTA = Cause("no delta is finite", Failure.NO_FINITE_DELTA)
NOT_FINITE = Cause("the outer step is not finite", Failure.OUTER_STEP_NOT_FINITE)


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
        reason: Why the slot failed, or which of its deltas are outliers, as a sentence for the log.
        failure: The kind of failure, if an island acts on it.
        outliers: The islands whose deltas have an abnormal norm, each with an explanation.
        asked: Amendments that the slot adopts if it commits.
        requests: The members' requests for leases, with elastic data.
        is_carried: Whether a merged delta carries an outage, so that the outer step is a plain average.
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
    failure: Failure | None = field(default=None, kw_only=True)
    outliers: Mapping[int, str] = field(default_factory=dict, kw_only=True)
    is_carried: bool = field(default=False, kw_only=True)

    @property
    def empty(self) -> bool:
        """Whether there was nothing to merge. The protocol ends such a slot as "failed", but it is not reported as one."""
        return self.status == "failed" and self.failure is Failure.IDLE

    @property
    def rejected(self) -> list[int]:
        """The outliers that were left out of the merge."""
        return [island for island in self.outliers if island not in self.participants]

    @property
    def advanced(self) -> dict[str, int]:
        """Stream positions after a committed slot, including skipped samples."""
        return {name: end for positions in self.positions.values() for name, end in positions.items()}


class Receipt(Struct, frozen=True, omit_defaults=True):
    """``slot`` consumed the delta that was sent under ``number``, and merged it with ``discount`` or dropped it."""

    number: int
    slot: int
    merged: bool
    discount: float = 1.0


class Receipts(Struct, frozen=True):
    """The hub's record of what became of an island's latest deltas. It outlasts restarts of both.

    The hub knows nothing about slots before ``since``, as after losing its folder.
    """

    since: int
    entries: tuple[Receipt, ...] = ()

    def find(self, number: int) -> Receipt | None:
        return next((receipt for receipt in self.entries if receipt.number == number), None)
