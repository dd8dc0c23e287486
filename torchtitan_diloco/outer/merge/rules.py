"""Merge rules: pure, device-agnostic functions from the islands' deltas of one tensor to one delta.

A rule receives float32 tensors of at most two dimensions and positive weights that sum to 1. It must not modify its inputs.
``registry.merge_tensor`` handles zero weights and stacked experts. ``ConsensusSums`` measures how well the deltas agree.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

import torch

FISHER_FLOOR = 1e-6
"""Added to each Fisher estimate, relative to the mean estimate of the tensor."""

NOISE = 1e-5
"""Relative size below which a singular value or a mean direction counts as float32 rounding error."""

DOT_CHUNK = 1 << 20

GRAM_FLOOR = 1e-3
"""Relative size below which the Gram matrix, whose eigenvalues are squares, does not resolve a singular value in float32."""

GRAM_ROWS = 256
"""Rows of the Gram matrix per product: few, to skip most of the upper triangle, but enough for full speed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class MergeContext:
    """Inputs of a rule other than deltas and weights.

    Attributes:
        seed: Differs for every run, slot and tensor.
        fisher: Each island's diagonal Fisher estimate, for rules registered with ``needs_fisher``.
    """

    seed: int = 0
    fisher: Sequence[torch.Tensor] = ()
    ties_density: float = 0.1
    dare_drop: float = 0.1
    iso_c_block: int = 2560


def dot(a: torch.Tensor, b: torch.Tensor) -> float:
    """Inner product of all elements, summed in chunks to stay accurate for large tensors."""
    chunks = zip(torch.split(a.reshape(-1), DOT_CHUNK), torch.split(b.reshape(-1), DOT_CHUNK), strict=True)
    return sum(torch.stack([torch.dot(x, y) for x, y in chunks]).tolist(), 0.0)


def norm(tensor: torch.Tensor) -> float:
    return math.sqrt(dot(tensor, tensor))


def weighted_sum(tensors: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
    total = tensors[0] * weights[0]
    for tensor, weight in zip(tensors[1:], weights[1:], strict=True):
        total.add_(tensor, alpha=weight)
    return total


def mean(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """Weighted mean."""
    return weighted_sum(deltas, weights)


def rda(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """Radial-directional averaging: the mean direction, scaled to the mean norm (Decoupled DiLoCo, arXiv 2604.21428).

    A zero delta has no direction but lowers the mean norm. If the directions cancel, the result is the mean.
    """
    pairs = list(zip(weights, map(norm, deltas), strict=True))
    direction = weighted_sum(deltas, [weight / radius if radius else 0.0 for weight, radius in pairs])
    length = norm(direction)
    if length < NOISE:
        return weighted_sum(deltas, weights)
    return direction.mul_(sum(weight * radius for weight, radius in pairs) / length)


def iso_c(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """Iso-C: the mean U diag(s) V^T becomes mean(s) U V^T (IsoLoCo, arXiv 2607.03011). Vectors use the mean.

    Zero singular values stay zero, because their singular vectors are arbitrary.
    """
    merged = weighted_sum(deltas, weights)
    if merged.ndim < 2 or not merged.isfinite().all():  # a non-finite result fails the slot
        return merged
    u, s, vh = torch.linalg.svd(merged, full_matrices=False)
    return torch.mm(u.mul_(s.mean() * (s > NOISE * s[0])), vh)


def iso_c_fast(
    deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext
) -> torch.Tensor:
    """Iso-C on the fewest equal blocks of the mean's shorter side that have at most ``iso_c_block`` rows or columns.

    Correlations between blocks remain. The blocks are therefore drawn at random in each slot, which lowers the loss. The
    singular values of all blocks are replaced by their common average. Those below ``GRAM_FLOOR`` times the largest are all
    scaled by one factor instead, so zero stays zero. Vectors use the mean.

    No SVD of the whole matrix is needed. For B = U diag(s) V^T with few rows, the small matrix B B^T = U diag(s^2) U^T
    gives U V^T = U diag(1 / s) U^T B. That takes two matrix products. Applied to blocks of b rows, they cost about 3 b
    operations per parameter.
    """
    merged = weighted_sum(deltas, weights)
    if merged.ndim < 2 or not merged.numel():
        return merged
    scale = torch.stack(merged.aminmax()).abs().max().item()
    if not 0 < scale < math.inf:  # a non-finite result fails the slot
        return merged
    merged.div_(scale)  # or the squares could overflow or underflow
    short = int(merged.shape[0] > merged.shape[1])
    order = torch.randperm(merged.shape[short], generator=torch.Generator().manual_seed(context.seed))
    count = math.ceil(len(order) / context.iso_c_block)
    indices = [part.sort().values.to(merged.device) for part in order.tensor_split(count)]
    blocks = [merged.index_select(short, index) for index in indices]
    spectra = [_left_singular(block.T if short else block) for block in blocks]
    values = torch.cat([s for s, _ in spectra])
    floor = GRAM_FLOOR * values.max()
    average = (values.square() / values.clamp(min=floor)).mean()
    for index, block, (s, u) in zip(indices, blocks, spectra, strict=True):
        whitening = (u * (average / s.clamp(min=floor))) @ u.T
        merged.index_copy_(short, index, block @ whitening if short else whitening @ block)
    return merged.mul_(scale)


def _left_singular(block: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the singular values [b] and left singular vectors [b, b] of a block [b, n]."""
    gram = block.new_zeros(len(block), len(block))
    for start in range(0, len(block), GRAM_ROWS):  # eigh reads only the lower triangle
        stop = start + GRAM_ROWS
        gram[start:stop, :stop] = block[start:stop] @ block[:stop].T
    squares, u = _eigh(gram)
    return squares.clamp(min=0).sqrt(), u


def _eigh(gram: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Repeat in float64 if LAPACK does not converge, as can happen with many equal eigenvalues."""
    with suppress(torch.linalg.LinAlgError):
        values, vectors = torch.linalg.eigh(gram)
        if values.isfinite().all() and vectors.isfinite().all():
            return values, vectors
    values, vectors = torch.linalg.eigh(gram.double())
    return values.float(), vectors.float()


def ties(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """TIES: trim each delta to its largest entries, elect the sign of their sum, and average the entries that agree."""
    numel = deltas[0].numel()
    keep = max(1, round(context.ties_density * numel))
    trimmed = [d * (d.abs() >= d.abs().reshape(-1).kthvalue(numel - keep + 1).values) for d in deltas]
    sign = weighted_sum(trimmed, weights).sign_()
    total, votes = torch.zeros_like(sign), torch.zeros_like(sign)
    for delta, weight in zip(trimmed, weights, strict=True):
        vote = (delta * sign > 0) * weight
        total.addcmul_(delta, vote)
        votes.add_(vote)
    return total.div_(votes.masked_fill_(votes == 0, 1.0))


def dare(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """DARE: drop entries of each delta at random, rescale the rest to stay unbiased, and average."""
    # The generator is on the CPU, so that all devices drop the same entries.
    generator = torch.Generator().manual_seed(context.seed)
    total = torch.zeros_like(deltas[0])
    for delta, weight in zip(deltas, weights, strict=True):
        kept = torch.rand(delta.shape, generator=generator) >= context.dare_drop
        total.add_(delta * kept.to(delta.device), alpha=weight / (1 - context.dare_drop))
    return total


def fisher(deltas: Sequence[torch.Tensor], weights: Sequence[float], context: MergeContext) -> torch.Tensor:
    """Fisher-weighted mean: sum(w F delta) / sum(w F). Entries without a gradient on any island use the mean."""
    information = weighted_sum(context.fisher, weights)
    scale = information.mean().item()
    if scale < torch.finfo(torch.float32).tiny:
        return weighted_sum(deltas, weights)
    total = torch.zeros_like(information)
    for delta, estimate, weight in zip(deltas, context.fisher, weights, strict=True):
        total.addcmul_(delta, (estimate / scale).add_(FISHER_FLOOR), value=weight)
    return total.div_(information.div_(scale).add_(FISHER_FLOOR))


class ConsensusSums(NamedTuple):
    """Metrics of the deltas' agreement, kept as sums over tensors so that several owners can contribute."""

    distance_sq: float = 0.0  # mean over the pairs of islands
    cosine: float = 0.0  # weighted by tensor size
    cosine_weight: float = 0.0
    merged_norm_sq: float = 0.0
    mean_norm_sq: float = 0.0

    @classmethod
    def measure(
        cls, deltas: Sequence[torch.Tensor], weights: Sequence[float], merged: torch.Tensor
    ) -> "ConsensusSums":
        """Measure one tensor. Pairs that include a zero delta have no cosine."""
        squares = [dot(delta, delta) for delta in deltas]
        pairs = [
            (squares[i], squares[j], dot(deltas[i], deltas[j]))
            for i, j in combinations(range(len(deltas)), 2)
        ]
        cosines = [ab / math.sqrt(aa * bb) for aa, bb, ab in pairs if aa and bb]
        return cls(
            sum(max(aa + bb - 2 * ab, 0.0) for aa, bb, ab in pairs) / max(1, len(pairs)),
            merged.numel() * sum(cosines),
            merged.numel() * len(cosines),
            dot(merged, merged),
            sum(weight * math.sqrt(square) for weight, square in zip(weights, squares, strict=True)) ** 2,
        )

    def plus(self, other: Sequence[float]) -> "ConsensusSums":
        return ConsensusSums(*(a + b for a, b in zip(self, other, strict=True)))

    def metrics(self) -> dict[str, float | None]:
        """Return the fields of a ``consensus`` event; undefined values are None."""
        values = {
            "l2": math.sqrt(self.distance_sq),
            "cosine": self.cosine / (self.cosine_weight or math.nan),
            "norm_ratio": math.sqrt(self.merged_norm_sq / (self.mean_norm_sq or math.nan)),
        }
        return {name: value if math.isfinite(value) else None for name, value in values.items()}
