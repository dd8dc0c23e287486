"""Norms of deltas and outer steps. Their last bits may vary between CPUs, so islands must never compare their own results."""

import math
from dataclasses import dataclass

import numpy as np
import torch

from torchtitan_diloco.outer.kernels.tiles import pieces

WIDTH, GROUP = 32, 4096
"""RDA adds the squares of each ``GROUP`` values into ``WIDTH`` partial sums. Event tapes depend on this order."""


def square_norm(flat: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D float32 tensor. It is finite if and only if all values are."""
    total = 0.0
    for here in pieces(slice(0, flat.numel())):
        tile = flat[here]
        square = float(torch.dot(tile, tile))
        total += square if math.isfinite(square) else float(tile.double().square().sum())
    return total


def ordered_square(tile: torch.Tensor) -> float:
    """Return the squared L2 norm of a CPU tile with the bits of ``numba_sums``. Overwrites the tile."""
    squares = tile.square_().numpy()
    if rest := -len(squares) % GROUP:
        squares = np.pad(squares, (0, rest))
    with np.errstate(all="ignore"):
        return add_partial_sums(squares.reshape(-1, GROUP // WIDTH, WIDTH).sum(axis=1).ravel())


def add_partial_sums(sums: np.ndarray) -> float:
    return float(sums.astype(np.float64).sum())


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
