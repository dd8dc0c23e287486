"""Select and weight a slot's participants as a pure function of the headers, so that all members agree.

This module does not import torch.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.history.amendments import Changes, check
from torchtitan_diloco.outer.history.lineage import Head, heads_conflict
from torchtitan_diloco.outer.outliers import DeltaReport, describe_outliers, find_outliers
from torchtitan_diloco.outer.samples.assignment import expand, split
from torchtitan_diloco.outer.samples.leases import Leases, Request, check_request
from torchtitan_diloco.util.schema import Natural, convert

Weight = Literal["tokens", "steps", "equal", "adaptive"]

LEAST_WEIGHT_RATIO = 0.5
"""An island gets a warning if its share of the weight is under this fraction of its share of the tokens."""


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """One incarnation of an island. A restarted island is a new member, not bound by its predecessor's promises."""

    island: int
    incarnation: str


@dataclass(frozen=True, slots=True)
class Header:
    """Metadata of an island's contribution, sent before the payload.

    Attributes:
        version, digest, lineage: Identify the anchor that the delta is based on, and its history.
        tokens_total: Committed tokens of that history.
        steps, tokens: Counts since the island last applied this fragment.
        finite: Whether the delta is free of NaN and infinity.
        positions: Positions of the streams read since the last committed slot (see ``samples.assignment``).
        skipped: Ends of the stream ranges whose updates were discarded.
        holds: The shards that the island can read.
        guest: Whether it reads streams of members that it believes absent, or samples that it has not leased.
        asked: Requested amendments not yet adopted, by id (see ``amendments``).
        moments: The moments that a decoupled island sends to be averaged (see ``MomentSchedule``).
        guard: The delta's norm. Without one, the delta is never an outlier.
        generation: That of the anchor's history (see ``rollback``).
        lease: With elastic data, the island's request. Its positions are then those of leases (see ``leases``).
        heads: Those of all fragments, if there are several and the slot waits for all members.
        restored_at: If a decoupled delta includes progress from a checkpoint, the run's next slot when the island
            restored that. An earlier hub may have merged that progress, in a history that passes this slot.
        postpones: Whether the island keeps the steps of an outage for a later slot, so that this one merges nothing.
        is_carried: Whether the delta is far longer than a sync interval (see ``outage.is_carried``).
    """

    island: Natural
    slot: int
    fragment: int
    version: Natural
    digest: str
    lineage: str
    tokens_total: Natural
    steps: Natural
    tokens: Natural
    finite: bool
    positions: dict[str, int]
    skipped: dict[str, int]
    holds: dict[str, str]
    guest: bool
    asked: dict[str, Changes] = field(default_factory=dict)
    moments: tuple[str, ...] = ()
    guard: DeltaReport | None = None
    generation: Natural = 0
    lease: Request | None = None
    heads: tuple[Head, ...] = ()
    restored_at: Natural | None = None
    postpones: bool = False
    is_carried: bool = False

    def conflicts_with(self, heads: Sequence[Head]) -> bool:
        """Whether the sender's history has left that of ``heads``, so that both may have merged the same samples."""
        return heads_conflict(self.heads, heads, has_leases=self.lease is not None)

    def to_json(self) -> dict[str, Any]:
        fields = asdict(self)
        if self.restored_at is None:
            del fields["restored_at"]
        return {
            name: value
            for name, value in fields.items()
            if value or name not in ("moments", "generation", "lease", "heads", "postpones", "is_carried")
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "Header":
        """Parse a header. Raises ValueError if a field is missing or has the wrong type."""
        try:
            header: Header = convert(data, cls)
        except ValueError as error:
            raise ValueError(f"a header field is invalid: {error}") from None
        for key, positions in (("positions", header.positions), ("skipped", header.skipped)):
            for name, position in positions.items():
                if header.lease is None:
                    split(name)
                if not 0 <= position <= header.positions.get(name, 0):
                    raise ValueError(f"header field {key} has {name}: {position}")
        if header.lease is not None:
            check_request(header.island, header.lease, header.positions, header.holds)
        for ranges in header.holds.values():
            expand(ranges)
        for changes in header.asked.values():
            check(changes)
        return header


@dataclass(frozen=True, slots=True)
class ParticipantSet:
    """The islands that contribute to a slot, only apply its result, or must heal first.

    Attributes:
        skipped: Non-contributing members with a non-finite or rejected delta. Their samples are skipped permanently.
        contested: Non-contributing members that read the same stream as another island.
        asked: Amendments requested by the members.
        outliers: The members whose delta has an abnormal norm, with the reasons. They are rejected unless they contribute.
    """

    contributors: tuple[int, ...]
    non_contributors: tuple[int, ...]
    behind: tuple[int, ...]
    skipped: tuple[int, ...] = ()
    contested: tuple[int, ...] = ()
    asked: Mapping[str, Changes] = field(default_factory=dict)
    outliers: Mapping[int, str] = field(default_factory=dict)

    @property
    def members(self) -> tuple[int, ...]:
        """The islands whose confirmation the slot needs, in order."""
        return tuple(sorted(self.contributors + self.non_contributors))


def _base(header: Header) -> tuple[int, int, str, str]:
    return header.generation, header.version, header.lineage, header.digest


def _rank(header: Header) -> tuple[object, ...]:
    in_all_fragments = sum(head.tokens for head in header.heads)
    return header.generation, header.tokens_total, _base(header), in_all_fragments, header.heads


def select_participants(headers: Mapping[int, Header]) -> ParticipantSet:
    """Select the participants from the headers of all members of the membership epoch.

    The latest generation wins, then the most committed tokens, the higher version and the larger lineage. Islands on
    another base are behind, and so are those whose history has forked in another fragment. An island applies the result
    without contributing if its delta is non-finite, it ran no step, or it read the same stream as another island (members
    win over guests, then lower ids). No sample therefore enters the anchor twice.

    An outlier is rejected if its island's guard says so. Nobody contributes if a current island postpones the slot.
    """
    best = max(headers.values(), key=_rank)
    current = {
        i: h for i, h in headers.items() if _base(h) == _base(best) and not h.conflicts_with(best.heads)
    }
    behind = tuple(sorted(headers.keys() - current.keys()))
    if any(header.postpones for header in current.values()):
        # A result would be added to that island's weights, which have made the same progress on their own.
        return ParticipantSet(contributors=(), non_contributors=tuple(sorted(current)), behind=behind)
    contributors: list[int] = []
    skipped: list[int] = []
    contested: list[int] = []
    taken: set[str] = set()
    # Each island has checked its own claims against the table, so they can only collide with each other.
    rivals = contested_claims({i: h for i, h in current.items() if h.guest}, Leases(), {})
    for island in sorted(current, key=lambda i: (current[i].guest, i)):
        header = current[island]
        worked = header.steps > 0
        if not worked:
            continue
        if island in rivals or taken & header.positions.keys():
            contested.append(island)
            continue
        taken |= header.positions.keys()
        (contributors if header.finite else skipped).append(island)
    reports = {i: report for i in contributors if (report := current[i].guard)}
    outliers = find_outliers(reports)
    skipped += [i for i in outliers if reports[i].mode == "reject"]
    contributors = [i for i in contributors if i not in skipped]
    return ParticipantSet(
        contributors=tuple(sorted(contributors)),
        non_contributors=tuple(sorted(current.keys() - set(contributors))),
        behind=behind,
        skipped=tuple(sorted(skipped)),
        contested=tuple(sorted(contested)),
        # Islands of one site receive a request together. If their copies differ, the lowest id wins.
        asked={
            name: changes for i in sorted(current, reverse=True) for name, changes in current[i].asked.items()
        },
        outliers=outliers,
    )


def contested_claims(headers: Mapping[int, Header], leases: Leases, streams: Mapping[str, int]) -> list[int]:
    """Apply ``Leases.contested`` to the headers with work. Of two islands that claim a sample, the one with more wins."""
    ranked = sorted(headers.items(), key=lambda item: (-item[1].tokens, item[0]))
    return leases.contested({i: (h.lease, h.positions) for i, h in ranked if h.lease and h.steps}, streams)


def settled(participants: ParticipantSet, headers: Mapping[int, Header]) -> dict[str, Any]:
    """Return the ``outcome.SlotResult`` fields of a slot merged with this participant set."""
    contributors = participants.contributors
    return {
        "participants": contributors,
        "tokens": sum(headers[i].tokens for i in contributors),
        "positions": {i: headers[i].positions for i in (*contributors, *participants.skipped)},
        "skipped": {i: headers[i].skipped for i in contributors}
        | {i: headers[i].positions for i in participants.skipped},
        "members": {i: headers[i].holds for i in participants.members},
        "contested": participants.contested,
        "is_carried": any(headers[i].is_carried for i in contributors),
        "asked": participants.asked,
        "reason": describe_outliers(participants.outliers),
        "outliers": dict(participants.outliers),
        "requests": {i: headers[i].lease for i in participants.members if headers[i].lease},
    }


def weights(counts: Sequence[tuple[int, int]], kind: Weight, factors: Sequence[float] = ()) -> list[float]:
    """Normalised weights (float64, sum 1) from each island's (steps, tokens) and optional factor.

    "tokens" is tokens^2 / steps: quantity times effective batch (Decoupled DiLoCo, arXiv 2604.21428, section 3.2).
    "adaptive" is sqrt(tokens). An island without steps has weight zero. Raises ValueError if no island has any steps.
    """
    if kind == "equal":
        raw = [1.0 if steps else 0.0 for steps, _ in counts]
    elif kind == "adaptive":
        raw = [math.sqrt(tokens) if steps else 0.0 for steps, tokens in counts]
    elif kind == "steps":
        raw = [float(steps) for steps, _ in counts]
    else:
        raw = [tokens * tokens / steps if steps else 0.0 for steps, tokens in counts]
    if factors:
        raw = [value * factor for value, factor in zip(raw, factors, strict=True)]
    # The rounding of sum() may change with Python, and islands need not run the same version.
    total = math.fsum(raw)
    if total == 0.0:
        raise ValueError("no island made an inner step since its last slot")
    return [value / total for value in raw]


def low_weight_warning(
    island: int, weight_share: float, token_share: float, *, has_smaller_batch: bool = True
) -> str | None:
    """Return a warning if the island's work hardly counts in the merge, and None otherwise.

    Args:
        weight_share, token_share: From 0 to 1.
        has_smaller_batch: Whether another island has more tokens per step. If not, accumulation is no remedy.
    """
    if weight_share >= LEAST_WEIGHT_RATIO * token_share:
        return None
    remedy = (
        "use gradient accumulation to raise its training.global_batch_size to the largest island's batch "
        "(`torchtitan-diloco plan` recommends the numbers)"
        if has_smaller_batch
        else "its batch is not the cause, so check whether its deltas arrive late, and check semi_sync.merge.weight "
        "if you set it"
    )
    return Finding(
        f"island {island} has {token_share:.0%} of the merged tokens but only {weight_share:.0%} of the merge weight, "
        f"so its work hardly counts",
        remedy,
        key="training.global_batch_size",
    )
