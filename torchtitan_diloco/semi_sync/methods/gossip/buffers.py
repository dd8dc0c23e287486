"""Averaged buffers without a shared anchor (see ``outer.buffers``).

They keep their places in the blocks, where their deltas and their momentum are zero. Each round replaces them with a
weighted mean of values that islands had, which travel in float32.
"""

from collections.abc import Mapping

import torch

from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.optim.average import ROUNDING
from torchtitan_diloco.semi_sync.methods.gossip.state import Blocks

Values = dict[str, torch.Tensor]
"""Flat float32 tensors by the name of the buffer."""


class AveragedBuffers:
    """Reads and writes the averaged buffers in the gateway's blocks."""

    def __init__(self, blocks: Mapping[str, Fragment]) -> None:
        self._places = {
            piece.spec.name: (name, piece.slice)
            for name, block in blocks.items()
            for piece in block.pieces
            if piece.spec.is_averaged
        }

    def __bool__(self) -> bool:
        return bool(self._places)

    def read(self, flats: Blocks) -> Values:
        """Return copies of the buffers in those blocks that ``flats`` has."""
        return {name: view.clone() for name, view in self._views(flats).items()}

    def write(self, flats: Blocks, values: Values) -> None:
        for name, view in self._views(flats).items():
            view.copy_(values[name])

    def clear(self, deltas: Blocks) -> None:
        for view in self._views(deltas).values():
            view.zero_()

    def replaced(self, flats: Blocks, values: Values) -> Blocks:
        """Return the blocks with these buffers. ``flats`` stays as it is, because other threads may be reading it."""
        copies = {block: flats[block].clone() for block in {block for block, _ in self._places.values()}}
        self.write(copies, values)
        return flats | copies

    def rebased(self, local: Values, anchor: Blocks, mixed: Blocks) -> Values:
        """Move the change since ``anchor`` onto ``mixed``, but not beyond both that and the ``local`` value."""
        before = self._views(anchor)
        rebased = {}
        for name, base in self._views(mixed).items():
            own = local[name]
            moved = own - before[name] + base
            rebased[name] = moved.clamp_(torch.minimum(own, base), torch.maximum(own, base))
        return rebased

    def steadied(self, values: Values, anchor: Blocks) -> Values:
        """Keep the anchor where only rounding has changed a value, so that a constant table does not drift."""
        return {
            name: torch.where((values[name] - old).abs() <= ROUNDING * old.abs(), old, values[name])
            for name, old in self._views(anchor).items()
        }

    def _views(self, flats: Blocks) -> Values:
        return {name: flats[block][here] for name, (block, here) in self._places.items() if block in flats}
