"""One slot on the hub, from its first header to its outcome."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.net.hub_protocol import Pending, Unknown
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged
from torchtitan_diloco.outer.outcome import IDLE, NO_FINITE_DELTA, Cause
from torchtitan_diloco.outer.quorum import (
    Header,
    Member,
    ParticipantSet,
    Weight,
    select_participants,
    settled,
    weights,
)
from torchtitan_diloco.outer.state import OuterState, OuterStepResult


@dataclass(slots=True)
class OpenSlot:
    """A slot that is not finalized yet.

    It collects headers until ``participants`` is set, and payloads until ``merging`` is. From then on no contribution
    can be taken back. Used on the hub's event loop.

    Attributes:
        began: Opening time, on the hub's clock.
        behind: Islands whose delta is not based on the run's anchor.
        moved: Time of the last upload progress, and the ranges missing then.
        factors: Weight factors of stale contributors, by island.
        numbers: See ``SlotRecord``.
    """

    slot: int
    fragment: int
    began: float
    headers: dict[Member, Header] = field(default_factory=dict)
    uploads: dict[Member, Upload] = field(default_factory=dict)
    participants: ParticipantSet | None = None
    behind: tuple[int, ...] = ()
    merging: bool = False
    moved: tuple[float, Any] = (0.0, None)
    factors: dict[int, float] = field(default_factory=dict)
    numbers: dict[int, int] = field(default_factory=dict)

    def stuck(self, now: float, wait_s: float) -> list[int]:
        """List the awaited contributors if no upload has progressed for ``wait_s``. Must be polled regularly."""
        if self.participants is None or self.merging:
            return []
        missing = {member: upload.missing() for member, upload in self.uploads.items()}
        if missing != self.moved[1]:
            self.moved = now, missing
        return self.uploading() if now - self.moved[0] >= wait_s else []

    def add_header(self, member: Member, header: Header) -> None:
        """Record a header, replacing any from an earlier incarnation of the island."""
        for earlier in [m for m in self.headers if m.island == member.island and m != member]:
            del self.headers[earlier]
            self.uploads.pop(earlier, None)
        self.headers[member] = header

    def drop(self, member: Member) -> bool:
        """Remove a member's header unless its contribution is complete. Return whether the slot changed."""
        if self.merging or member not in self.headers:
            return False
        upload = self.uploads.get(member)
        counted = self.participants is not None and member.island in self.participants.contributors
        # The slot needs nothing more from this member, so its departure does not cost its work.
        if counted and upload is not None and upload.complete:
            return False
        self.remove(member)
        return True

    def remove(self, member: Member) -> None:
        """Remove a member's contribution, so that the participants are selected again."""
        self.headers.pop(member, None)
        self.uploads.pop(member, None)
        self.participants = None

    def select(self, state: OuterState, weight: Weight) -> tuple[tuple[int, ...], Cause | None]:
        """Select participants among the islands whose delta is based on ``state``.

        Returns those islands and the cause of the failure, if the slot cannot proceed.
        """
        headers = self.by_island()
        self.moved = (0.0, None)  # the wait for payloads begins
        held = state.states[self.fragment]
        base = (held.version, held.digest, held.lineage)
        heads = state.heads
        # A delta is a difference from its island's anchor, and would be wrong on any other.
        current = {
            i: h
            for i, h in headers.items()
            if (h.version, h.digest, h.lineage) == base and not h.conflicts_with(heads)
        }
        self.behind = tuple(sorted(headers.keys() - current.keys()))
        self.participants = select_participants(current) if current else None
        contributors = self.participants.contributors if self.participants else ()
        takers = tuple(sorted(current))
        if can_be_weighed([current[i] for i in contributors], weight):
            return takers, None
        return takers, self._why_nothing_to_merge(current)

    def _why_nothing_to_merge(self, current: dict[int, Header]) -> Cause:
        participants = self.participants
        if participants is None:
            return Cause("no island holds the run's anchor")
        if participants.contributors:
            return Cause("the contributors have no tokens from which to compute merge weights")
        if participants.outliers:
            return Cause.of_outliers(participants.outliers)
        if not participants.skipped and any(header.finite for header in current.values()):
            return IDLE
        return NO_FINITE_DELTA

    def standing(self, member: Member, awaited: list[int], nbytes: int) -> dict[str, Any]:
        """Report progress to a member. ``awaited`` lists the islands without a header; ``nbytes`` is the payload size."""
        header = self.headers.get(member)
        if self.participants is None and header is None:
            return Unknown().to_json()
        if self.participants is None:
            phase = "headers"
            islands = awaited
        elif self.merging:
            phase = "merge"
            islands = []
        else:
            phase = "payloads"
            islands = self.uploading()
        missing: list[tuple[int, int]] = []
        skipped = self.participants is not None and member.island in self.participants.skipped
        has_payload = header is not None and header.finite and header.steps > 0
        # The payload is requested before the selection, so that its upload overlaps the wait for other headers.
        if has_payload and not (self.merging or skipped):
            upload = self.uploads.get(member)
            missing = upload.missing() if upload else [(0, nbytes)]
        return Pending(phase, islands, missing).to_json()

    def take(self, due: Sequence[str] = ()) -> list[Contribution]:
        """Return the contributions to merge and stop accepting chunks. Of their moments, the ``due`` ones are averaged."""
        assert self.participants is not None
        of = {member.island: member for member in self.headers}
        found = []
        for member in (of[island] for island in self.participants.contributors):
            header = self.headers[member]
            payload = self.uploads[member].data
            counts = (header.steps, header.tokens)
            factor = self.factors.get(member.island, 1.0)
            moments = {name: name in due for name in header.moments}
            found.append(
                Contribution(
                    member.island, *counts, payload, spare=True, factor=factor, moments=moments,
                    is_carried=header.is_carried,
                )
            )  # fmt: skip
        self.uploads = {}
        return found

    def committed(self, job: "MergeJob", present: tuple[int, ...]) -> SlotRecord:
        """Build the record of a finished job. ``present`` lists the run's current members."""
        assert self.participants is not None and job.advance is not None and job.payload is not None
        discounts = tuple(self.factors.get(island, 1.0) for island in self.participants.contributors)
        return SlotRecord(
            self.slot,
            "committed",
            takers=self.participants.members,
            digest=f"{job.advance.digest} {job.advance.merged}",
            nbytes=job.payload.nbytes,
            weights=job.weights,
            present=present,
            numbers=self.numbers,
            norms=self.norms(),
            factors=self.factors,
            discounts=discounts if job.merger.weight == "adaptive" and min(discounts) < 1 else (),
            **settled(self.participants, self.by_island()),
        )

    def norms(self) -> dict[int, float]:
        """Return the delta norms that the islands have reported."""
        return {i: h.guard.norm for i, h in sorted(self.by_island().items()) if h.guard and h.guard.norm}

    def by_island(self) -> dict[int, Header]:
        return {member.island: header for member, header in self.headers.items()}

    def uploading(self) -> list[int]:
        """List the contributors whose payload is incomplete."""
        assert self.participants is not None
        done = {m.island for m, upload in self.uploads.items() if upload.complete and m in self.headers}
        return [i for i in self.participants.contributors if i not in done]


def can_be_weighed(headers: Sequence[Header], kind: Weight) -> bool:
    try:
        weights([(header.steps, header.tokens) for header in headers], kind)
    except ValueError:
        return False
    return True


@dataclass(slots=True)
class MergeJob:
    """A slot's merge and outer step. ``run`` is slow and touches no hub state except the merger.

    It runs in the hub's merging thread. Its result takes effect only when ``Hub.done`` journals it.
    """

    slot: int
    fragment: int
    contributions: list[Contribution]
    merger: Merger
    outer_step: Callable[[Merged], OuterStepResult]
    payload: torch.Tensor | None = None
    weights: tuple[float, ...] = ()
    advance: OuterStepResult | None = None

    def run(self) -> None:
        slices = range(len(self.merger.sizes(self.fragment)))
        self.payload, weights = self.merger.own(self.fragment, self.slot, slices, self.contributions)
        discounts = [c.factor for c in self.contributions]
        is_carried = any(c.is_carried for c in self.contributions)
        # Free the payloads before the outer step allocates the new state.
        self.contributions = []
        # Use the encoded result that islands receive, so that their outer step is identical.
        merged = self.merger.decode(self.fragment, self.payload, lazily=True)
        self.advance = self.outer_step(merged.weighted(weights, discounts, is_carried=is_carried))
        self.weights = tuple(weights)
