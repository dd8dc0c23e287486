"""The delta, or pseudo-gradient: how far an island has moved from the anchor."""

import math

import torch

from torchtitan_diloco.outer.buffers import is_averaged, split_at
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels.flat_view import Concatenated
from torchtitan_diloco.outer.norms import square_norm


class PseudoGradient:
    """Anchor minus local parameters. ``read`` computes a tile when the encoder asks for it (see ``Values``).

    ``finite`` and ``square``, the squared L2 norm, cover the values read so far. Read each value once.

    In lower-precision training the parameters start from the rounded anchor, so the delta is measured from that. Otherwise
    each slot would pull the anchor towards its rounded value.

    An averaged buffer has its local values in place of the difference, which only enters the norm.
    """

    def __init__(self, fragment: Fragment, anchor: torch.Tensor, local: Concatenated, first: int = 0) -> None:
        """Wrap the fragment's flat ``anchor`` and its current ``local`` values, both from element ``first`` on."""
        self.numel = local.numel
        self.spare = local.spare
        self.finite = True
        self.square = 0.0
        self.anchor = anchor
        self._local = local
        self._edges = tuple(edge - first for edge in fragment.buffer_edges)
        exact = anchor.dtype.itemsize
        self._rounded = [
            (slice(p.offset - first, p.offset + p.numel - first), p.spec.dtype)
            for p in fragment.pieces
            if p.spec.dtype.itemsize < exact
        ]

    def read(self, here: slice, out: torch.Tensor) -> None:
        """Subtract the local parameters at ``here`` from the anchor, and add the result to the norm."""
        start = self._start(here)
        buffers = self._copy_buffers(here)  # ``out`` may be the memory of the local values
        for place, values in self._local.parts(here):
            torch.sub(start[place], values, out=out[place])
        self.square += square_norm(out)
        self.finite = self.finite and math.isfinite(self.square)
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
