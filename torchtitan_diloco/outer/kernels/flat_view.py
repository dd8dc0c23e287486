"""Flat sequences that are read in tiles, so that derived values pass through memory once."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Protocol

import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import pieces


class Values(Protocol):
    """A sequence of ``numel`` stored or computed numbers.

    Attributes:
        spare: An optional ``[numel]`` buffer that the reader may overwrite, including with the values themselves.
    """

    @property
    def numel(self) -> int: ...

    @property
    def spare(self) -> torch.Tensor | None: ...

    def read(self, here: slice, out: torch.Tensor) -> None:
        """Write the values at ``here`` to ``out``, of that length."""


class Concatenated:
    """A zero-copy concatenation of 1-D tensors of any dtype."""

    spare: torch.Tensor | None = None

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors
        self._starts = list(accumulate((t.numel() for t in tensors), initial=0))
        self.numel = self._starts.pop()

    def parts(self, here: slice) -> Iterator[tuple[slice, torch.Tensor]]:
        """Return the values at ``here`` as tensor views, with their ranges relative to the start of ``here``."""
        i, done = bisect_right(self._starts, here.start) - 1, here.start
        while done < here.stop:
            start, tensor = self._starts[i], self._tensors[i]
            stop = min(here.stop, start + tensor.numel())
            yield slice(done - here.start, stop - here.start), tensor[done - start : stop - start]
            i, done = i + 1, stop

    def read(self, here: slice, out: torch.Tensor) -> None:
        for place, values in self.parts(here):
            if values.data_ptr() != out[place].data_ptr():
                out[place].copy_(values)


class Flat(Concatenated):
    """A 1-D tensor that the reader may overwrite."""

    def __init__(self, tensor: torch.Tensor) -> None:
        super().__init__([tensor])
        self.spare = tensor


def whole(values: Values) -> torch.Tensor:
    """Materialize the values in their spare buffer, or else in a new float32 tensor."""
    out = buffer_pool.empty(values.numel) if values.spare is None else values.spare
    for here in pieces(slice(0, values.numel)):
        values.read(here, out[here])
    return out
