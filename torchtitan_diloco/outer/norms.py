"""Norms of deltas and outer steps. Their last bits vary between CPUs, so islands must never compare their own results."""

import math
from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.buffers import Edges, is_averaged, split_at
from torchtitan_diloco.outer.kernels.tiles import pieces


def square_norm(flat: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D float32 tensor. It is finite if and only if all values are."""
    total = 0.0
    for here in pieces(slice(0, flat.numel())):
        tile = flat[here]
        square = float(torch.dot(tile, tile))
        total += square if math.isfinite(square) else float(tile.double().square().sum())
    return total


def square_norm_of_delta(part: torch.Tensor, first: int, buffers: Edges) -> float:
    """Return ``square_norm`` of a delta from its element ``first`` on, without the values of the averaged buffers."""
    ranges = split_at(buffers, first, first + part.numel())
    deltas = [part[low - first : high - first] for low, high in ranges if not is_averaged(buffers, low)]
    return sum(map(square_norm, deltas))


@dataclass(slots=True)
class StepNorms:
    """Squared L2 norms of the merged delta and of the anchor's change, summed over 1-D tiles."""

    delta_sq: float = 0.0
    update_sq: float = 0.0

    def add(self, other: "StepNorms") -> None:
        self.delta_sq += other.delta_sq
        self.update_sq += other.update_sq

    def add_delta(self, delta: torch.Tensor) -> None:
        self.delta_sq += float(torch.dot(delta, delta))

    def add_update(self, before: torch.Tensor, after: torch.Tensor, scratch: torch.Tensor) -> None:
        torch.sub(after, before, out=scratch)
        self.update_sq += float(torch.dot(scratch, scratch))

    def metrics(self) -> dict[str, float]:
        """Return the finite norms as fields of a ``round`` event."""
        squares = {"delta_norm": self.delta_sq, "update_norm": self.update_sq}
        return {name: math.sqrt(square) for name, square in squares.items() if math.isfinite(square)}
