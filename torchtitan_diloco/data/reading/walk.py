"""Iterate over an island's streams batch by batch, tracking their positions."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.reading.mixture import Mixture
from torchtitan_diloco.data.reading.streams import Picks, Source, holds, ids_of
from torchtitan_diloco.outer.samples.assignment import split

LOOK_AHEAD = 4096
"""Maximum number of samples whose order is precomputed; the window doubles up to this."""

Batch = tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.int64]]
"""(index of the source, id in it, epoch), all [n]."""


class Walk:
    """Positions of the streams an island reads. batch_size: samples of one micro-batch of the whole island."""

    def __init__(self, sources: Sequence[Source], batch_size: int, phase: int = 0) -> None:
        self._given = self._sources = sources
        self._batch_size, self._phase = batch_size, phase
        # Positions of streams that were reassigned or are no longer at this site: still counted, but not read.
        self._inactive: dict[str, int] = {}
        self.assign({name: 0 for source in sources for name in source.streams})

    def holds(self) -> dict[str, str]:
        return holds(self._sources)

    def assign(self, positions: Mapping[str, int]) -> None:
        """Switch to these streams. Raises ValueError for a position below 0."""
        if any(position < 0 for position in positions.values()):
            raise ValueError(f"positions must not be negative: {dict(positions)}")
        present = {name for source in self._sources for name in source.streams}
        self._inactive = {name: p for name, p in positions.items() if name not in present}
        self._begin = {name: p for name, p in positions.items() if name in present}
        self._mixture = Mixture(self._sources, self._begin, self._begin, self._phase)
        self._ahead: Picks | None = None
        self._used = 0
        self._look_ahead = 1  # batches
        self._own: tuple[tuple[int, int], Batch] | None = None

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Change the mixture weights. Omitted sources use their original weight."""
        self._sources = [replace(s, weight=weights.get(s.name, s.weight)) for s in self._given]
        self.assign(self.positions())

    def positions(self) -> dict[str, int]:
        """Return the number of samples yielded from each stream since its start."""
        now = dict(self._begin)
        if self._ahead is not None:
            for name, count in self._ahead[: self._used].counts(self._sources).items():
                now[name] += count
        return now | self._inactive

    def fork(self) -> "Walk":
        """Return a walk that continues as this one would, and shares no state with it."""
        other = copy(self)
        other.assign(self.positions())
        return other

    def epoch(self) -> int:
        epochs = []
        by_name = {source.name: source for source in self._sources}
        for name, position in self.positions().items():
            source, shard = split(name)
            epochs.append(position // by_name[source].size(shard))
        return min(epochs, default=0)

    def next_batch(self, first: int, count: int) -> Batch:
        """Consume the island's next micro-batch and return ``count`` of its samples, starting at index ``first``.

        Every call must request either the same slice or the whole batch.
        """
        if self._ahead is None or self._used >= len(self._ahead):
            self._advance()
        assert self._ahead is not None
        if self._own is None or self._own[0] != (first, count):
            row = np.arange(len(self._ahead)) % self._batch_size
            own = self._ahead[(row >= first) & (row < first + count)]
            ids, epochs = ids_of(own, self._sources)
            self._own = (first, count), (own.source, ids, epochs)
        begin = self._used // self._batch_size * count
        self._used += self._batch_size
        source, ids, epochs = self._own[1]
        return source[begin : begin + count], ids[begin : begin + count], epochs[begin : begin + count]

    def _advance(self) -> None:
        inactive = self._inactive
        self._begin = {name: p for name, p in self.positions().items() if name not in inactive}
        batches = self._look_ahead
        self._look_ahead = max(1, min(2 * batches, LOOK_AHEAD // self._batch_size))
        self._ahead, self._used, self._own = self._mixture.take(batches * self._batch_size), 0, None
