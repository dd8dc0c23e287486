"""The weighted-mean merge rule."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch

from torchtitan_diloco.outer.codec import Plan, SlicedPlan
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import LazyTiles, regrouped
from torchtitan_diloco.outer.merge.rules import ConsensusSums
from torchtitan_diloco.outer.optim.schedule import HeaviestDelta
from torchtitan_diloco.outer.quorum import Weight, weights


@dataclass(frozen=True, slots=True)
class Contribution:
    """An island's encoded delta, with its inner steps and tokens since it last applied the fragment.

    If ``spare`` is set, the merged delta may reuse the payload's memory. ``factor`` scales the island's weight before
    normalization, for example to discount a stale delta. ``moments`` has the moments that a decoupled island chose to send,
    and for each whether this merge averages it. ``is_carried`` is that of the delta's header.
    """

    island: int
    steps: int
    tokens: int
    payload: torch.Tensor
    spare: bool = False
    factor: float = 1.0
    moments: Mapping[str, bool] = field(default_factory=dict)
    is_carried: bool = False


@dataclass(frozen=True, slots=True)
class Merged:
    """A lazily merged delta, so that the consumer finds each tile in the CPU cache.

    The 1-D ``delta`` is valid from 0 to the end of the last range that ``pieces`` yielded. ``moments`` holds the inner
    optimizer's flat moments, if the slot averaged any. The adaptive outer step needs ``heaviest``. If a delta
    ``is_carried`` over an outage, the outer step is a plain average.
    """

    delta: torch.Tensor
    pieces: Iterator[slice]
    moments: Mapping[str, torch.Tensor] = field(default_factory=dict)
    consensus: ConsensusSums | None = None
    heaviest: HeaviestDelta | None = None
    is_carried: bool = False

    @classmethod
    def of(cls, delta: torch.Tensor) -> "Merged":
        """Wrap an already complete delta."""
        return cls(delta, iter((slice(0, delta.numel()),)))

    def weighted(
        self, weights: Sequence[float], discounts: Sequence[float] = (), *, is_carried: bool = False
    ) -> "Merged":
        """Attach the participants' weights, the discounts that these include, and whether one carries an outage."""
        heaviest = HeaviestDelta.of(weights, discounts) if weights else self.heaviest
        return replace(self, heaviest=heaviest, is_carried=is_carried)

    def whole(self) -> torch.Tensor:
        """Finish the merge and return the delta."""
        if isinstance(self.pieces, LazyTiles):
            self.pieces.finish()
        for _ in self.pieces:
            pass
        return self.delta

    def take_tiles(self) -> list[tuple[slice, list[Callable[[], None]]]]:
        """Cover the delta with tiles, each with the functions that the caller must run to complete it, on any thread."""
        jobs = self.pieces.take() if isinstance(self.pieces, LazyTiles) else []
        return regrouped(jobs, self.whole().numel())


def weights_of(contributions: Sequence[Contribution], kind: Weight) -> list[float]:
    """Return the ``weights`` of contributions, in their order."""
    return weights([(c.steps, c.tokens) for c in contributions], kind, [c.factor for c in contributions])


def mean(
    contributions: Sequence[Contribution], kind: Weight, plan: Plan | SlicedPlan
) -> tuple[Merged, list[float]]:
    """Weighted mean of the deltas: ((w_0 d_0 + w_1 d_1) + w_2 d_2) + ..., in the order of island ids.

    ``plan`` decodes the payloads. Each product and each sum is rounded to float32. Returns the merged delta and the weights.
    This only sets the sums up: ``state.step_into`` or ``Merged.whole`` runs ``Plan.sum_tile`` on each tile.
    """
    ordered = sorted(contributions, key=lambda c: c.island)
    shares = weights_of(ordered, kind)
    # A peer's float32 payload is read once, so the mean can overwrite it.
    spare = next((c.payload for c in ordered if c.spare), None) if plan.in_place else None
    delta = buffer_pool.empty(plan.numel, plan.dtype) if spare is None else spare.view(plan.dtype)
    tiles = plan.sum_by_pieces([contribution.payload for contribution in ordered], shares, delta)
    return Merged(delta, tiles), shares
