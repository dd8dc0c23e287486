"""Find the deltas whose norm is an outlier, as a pure function of the islands' reports, so that all members agree.

Only other islands' concurrent deltas can show that a delta is abnormal, unless it dwarfs the weights. The history can only
excuse it. A change of scale on all islands is therefore accepted.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from torchtitan_diloco.util.schema import Natural

Mode = Literal["reject", "warn", "off"]
Norm = Annotated[float, Meta(ge=0, le=1e100)]

MIN_HISTORY = 3
"""Merged deltas from which a history counts. Until then, warm-up can multiply the norm by the number of fragments."""
UNOPPOSED = 100.0
"""Without a peer, a delta is an outlier only at this multiple of both the weights and the history."""
FIRST_DELTAS = 3.0
"""The multiple of the weights' norm that a healthy delta is allowed in any case while two islands have no history."""
NEGLIGIBLE = 1e-3
"""A delta below this fraction of the weights' norm says nothing about the size of a healthy one."""
NEGLIGIBLE_AMONG_PEERS = 1e-5
"""The same with two or more peers. Embeddings of unit variance can put healthy deltas below ``NEGLIGIBLE``."""


@dataclass(frozen=True, slots=True)
class DeltaReport:
    """An island's measurement of one delta, with its own guard settings.

    Attributes:
        norm, steps: The delta's L2 norm before the codec, 0 if unknown, and the inner steps that it covers.
        weights_norm: The L2 norm of a recent anchor of the fragment.
        history: Norm and steps of the island's latest merged deltas of the fragment.
    """

    mode: Mode
    threshold: Annotated[float, Meta(gt=1)]
    norm: Norm
    steps: Natural
    weights_norm: Norm
    history: tuple[tuple[Norm, Natural], ...] = ()

    def scaled(self, samples: Iterable[tuple[float, int]], negligible: float = NEGLIGIBLE) -> list[float]:
        """Return the norms that other deltas could have reached in this one's steps, without the negligible ones.

        A norm grows at most linearly with the steps. Fewer steps need not shrink it, as with ``mix_alpha``.
        """
        floor = negligible * self.weights_norm
        return [norm * max(1.0, self.steps / steps) for norm, steps in samples if steps and norm > floor]

    @property
    def established(self) -> tuple[tuple[float, int], ...]:
        """The history, if it is long enough to count."""
        return self.history if len(self.history) >= MIN_HISTORY else ()

    def discounted(self, samples: Iterable[tuple[float, int]], steps: int) -> list[tuple[float, int]]:
        """Shorten this island's samples that cover more than ``steps`` and more than is usual for it, as after an outage.

        Their norms shrink as a random walk's would. Otherwise one long delta would excuse any fault while it is remembered.
        """
        if not self.established:
            return list(samples)
        most = max(steps, median_low(count for _, count in self.history))
        return [(norm * math.sqrt(most / n), most) if n > most else (norm, n) for norm, n in samples]

    @property
    def is_exempt(self) -> bool:
        """Whether no peer can make this an outlier. That is the usual case, in which a slot's cost stays linear."""
        own = max(self.scaled(self.discounted(self.established, self.steps)), default=0.0)
        return self.mode == "off" or self.norm <= self.threshold * own


class Reference(NamedTuple):
    """The norm that a delta is compared with, its source for messages, and the largest norm that is no outlier."""

    norm: float
    source: str
    limit: float


def reference_for(
    delta: DeltaReport, peers: Sequence[DeltaReport], earlier: Iterable[DeltaReport]
) -> Reference:
    """Return the largest norm that the evidence shows to be normal. The arguments are those of ``judge``."""
    known = (delta, *peers, *earlier)
    floor = NEGLIGIBLE_AMONG_PEERS if sum(peer.norm > 0 for peer in peers) > 1 else NEGLIGIBLE
    histories = (s for each in known for s in each.discounted(each.established, delta.steps))
    recent = max(delta.scaled(histories, floor), default=0.0)
    # The others' history is no standard for an island that began with them, or whose scale was accepted earlier.
    lead = max(len(each.history) for each in known) - len(delta.history)
    is_newcomer = lead >= MIN_HISTORY and all(norm <= delta.threshold * recent for norm, _ in delta.history)
    concurrent = (s for peer in peers for s in peer.discounted([(peer.norm, peer.steps)], delta.steps))
    norms = sorted(delta.scaled(concurrent, floor), reverse=True)
    threshold, weights = delta.threshold, delta.weights_norm
    if norms and recent and (delta.established or is_newcomer):
        # Among five or more islands, a minority of outliers cannot excuse each other.
        usual = max(recent, norms[max(0, len(norms) // 2 - 1)])
        return Reference(usual, "the other islands' and recent deltas", threshold * usual)
    usual = max([recent, *norms])
    if len(norms) > 1:
        return Reference(usual, "the other islands' deltas", threshold * usual)
    factor = max(threshold, UNOPPOSED)
    if norms:  # either island could be the abnormal one, so the weights decide
        limit = min(threshold * max(weights, usual), max(FIRST_DELTAS * weights, factor * usual))
        return Reference(usual, "the other island's delta", limit if weights else math.inf)
    return Reference(max(weights, usual), "the weights", factor * max(weights, usual) or math.inf)


def judge(delta: DeltaReport, peers: Sequence[DeltaReport], earlier: Iterable[DeltaReport] = ()) -> str:
    """Return why a delta is an outlier, or "".

    Args:
        peers: Other islands' deltas of the same period.
        earlier: Further reports, of which only the histories count.
    """
    if delta.is_exempt:
        return ""
    norm, source, limit = reference_for(delta, peers, earlier)
    if delta.norm <= limit:
        return ""
    return f"its norm of {delta.norm:.3g} is at least {delta.norm / norm:.3g} times that of {source}"


def find_outliers(deltas: Mapping[int, DeltaReport], earlier: Sequence[DeltaReport] = ()) -> dict[int, str]:
    """Judge concurrent deltas, largest first, so that one outlier does not excuse another. Return the reasons by island."""
    found: dict[int, str] = {}
    doubtful = [island for island, delta in deltas.items() if not delta.is_exempt]
    for island in sorted(doubtful, key=lambda i: (-deltas[i].norm, i)):
        peers = [delta for i, delta in deltas.items() if i != island and i not in found]
        if why := judge(deltas[island], peers, earlier):
            found[island] = why
    return found


def describe_outliers(outliers: Mapping[int, str]) -> str:
    """Return the ``reason`` of a slot with outliers."""
    return "; ".join(f"the delta of island {i} is an outlier: {why}" for i, why in sorted(outliers.items()))
