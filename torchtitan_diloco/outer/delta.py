"""The delta, or pseudo-gradient: how far an island has moved from the anchor.

The last bits of the norms of deltas and outer steps vary between CPUs, so islands must never compare their own results.
"""

import math
from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.buffers import Edges, is_averaged, split_at
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels.tiles import Concatenated, each_piece


def square_norm(flat: torch.Tensor) -> float:
    """Return the squared L2 norm of a 1-D float32 tensor. It is finite if and only if all values are."""
    return sum(each_piece(lambda here: _square_of_tile(flat[here]), flat.numel()), 0.0)


def _square_of_tile(tile: torch.Tensor) -> float:
    square = float(torch.dot(tile, tile))
    return square if math.isfinite(square) else float(tile.double().square().sum())


def square_norm_of_delta(part: torch.Tensor, first: int, buffers: Edges) -> float:
    """Return ``square_norm`` of a delta from its element ``first`` on, without the values of the averaged buffers."""
    ranges = split_at(buffers, first, first + part.numel())
    deltas = [part[low - first : high - first] for low, high in ranges if not is_averaged(buffers, low)]
    return sum(map(square_norm, deltas))


class PseudoGradient:
    """Anchor minus local parameters. ``read`` computes a tile when the encoder asks for it (see ``Values``).

    ``finite`` and ``square``, the squared L2 norm, cover the values read so far, on any threads. Read each value once.

    In lower-precision training the parameters start from the rounded anchor, so the delta is measured from that. Otherwise
    each slot would pull the anchor towards its rounded value.

    An averaged buffer has its local values in place of the difference, which only enters the norm.
    """

    def __init__(self, fragment: Fragment, anchor: torch.Tensor, local: Concatenated, first: int = 0) -> None:
        """Wrap the fragment's flat ``anchor`` and its current ``local`` values, both from element ``first`` on."""
        self.numel = local.numel
        self.spare = local.spare
        self.squares: dict[int, float] = {}  # by the first element of the tile
        self.anchor = anchor
        self._local = local
        self._edges = tuple(edge - first for edge in fragment.buffer_edges)
        exact = anchor.dtype.itemsize
        self._rounded = [
            (slice(p.offset - first, p.offset + p.numel - first), p.spec.dtype)
            for p in fragment.pieces
            if p.spec.dtype.itemsize < exact
        ]

    @property
    def square(self) -> float:
        """Sum the tiles in their order, whichever thread has finished first."""
        return sum((self.squares[start] for start in sorted(self.squares)), 0.0)

    @property
    def finite(self) -> bool:
        return math.isfinite(self.square)

    def read(self, here: slice, out: torch.Tensor) -> None:
        """Subtract the local parameters at ``here`` from the anchor, and add the result to the norm."""
        start = self._start(here)
        buffers = self._copy_buffers(here)  # ``out`` may be the memory of the local values
        for place, values in self._local.parts(here):
            torch.sub(start[place], values, out=out[place])
        self.squares[here.start] = _square_of_tile(out)
        for place, values in buffers:
            out[place] = values

    def _copy_buffers(self, here: slice) -> list[tuple[slice, torch.Tensor]]:
        """Copy the local values of the averaged buffers, with their ranges relative to the start of ``here``."""
        copies = []
        for low, high in split_at(self._edges, here.start, here.stop):
            if is_averaged(self._edges, low):
                values = torch.empty(high - low, dtype=self.anchor.dtype)
                self._local.read(slice(low, high), values)
                copies.append((slice(low - here.start, high - here.start), values))
        return copies

    def _start(self, here: slice) -> torch.Tensor:
        """Return the parameters at ``here`` as they were when last set to the anchor."""
        start = self.anchor[here]
        if not self._rounded:
            return start
        start = start.clone()
        for stretch, dtype in self._rounded:
            low = max(stretch.start, here.start)
            high = min(stretch.stop, here.stop)
            if low < high:
                part = start[low - here.start : high - here.start]
                part.copy_(part.to(dtype))
        return start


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
