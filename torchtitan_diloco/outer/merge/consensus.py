"""Metrics of the agreement between islands, kept as sums over tensors so that several owners can contribute."""

import math
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

import torch

from torchtitan_diloco.outer.merge.rules import dot


class ConsensusSums(NamedTuple):
    """Additive statistics of the deltas of one or more tensors."""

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
