"""The order in which an island samples its streams, as a pure function of their positions.

Sources are chosen by weight using multiples of the golden ratio modulo 1 (the Kronecker sequence), so in any interval each
source is within a few samples of its share. Positions are the only state, and weights may differ between islands or change by
amendment. Within a source the least advanced stream is chosen, so all streams finish an epoch together.
"""

import heapq
import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.reading.streams import Picks, Source
from torchtitan_diloco.outer.samples.assignment import split, stream

logger = logging.getLogger(__name__)

_GOLDEN = 0x9E3779B97F4A7C15  # 2**64 / golden ratio, odd
_MASK = (1 << 64) - 1

K = TypeVar("K")


def shares_of(weights: Mapping[K, float]) -> dict[K, float]:
    """Normalize the weights of an island's sources. A source of weight 0 is read only where there is nothing else."""
    if not any(weights.values()):
        weights = dict.fromkeys(weights, 1.0)
        if weights:
            _warn_of_zero_weights()
    total = sum(weights.values())
    return {source: weight / total for source, weight in weights.items()}


@cache
def _warn_of_zero_weights() -> None:
    logger.warning(
        "data.sources: this island has shards only of sources with weight 0, so it trains on those; give it shards of "
        "another source (`present`, data.shards), or stop it"
    )


def draw_sources(shares: Sequence[float], start: int, count: int) -> npt.NDArray[np.int64]:
    """Return the indices of the sources of ``count`` samples, from element ``start`` of the sequence on."""
    points = (np.arange(count, dtype=np.uint64) + np.uint64(start)) * np.uint64(_GOLDEN) / 2.0**64
    used = np.flatnonzero(shares)
    return used[np.searchsorted(np.cumsum(shares)[used[:-1]], points, side="right")].astype(np.int64)


class Mixture:
    """Draws samples from ``share``, starting at ``positions``. ``phase`` offsets the sequence per island."""

    def __init__(
        self, sources: Sequence[Source], share: Iterable[str], positions: Mapping[str, int], phase: int = 0
    ) -> None:
        self._sources = sources
        by_name = {source.name: index for index, source in enumerate(sources)}
        self._heaps: dict[int, list[tuple[int, int, int]]] = {}  # source -> (epoch, within, shard)
        self._taken = phase * 7919
        for name in share:
            source_name, shard = split(name)
            index = by_name[source_name]
            position = positions.get(name, 0)
            self._taken += position
            epoch, within = divmod(position, sources[index].size(shard))
            self._heaps.setdefault(index, []).append((epoch, within, shard))
        for heap in self._heaps.values():
            heapq.heapify(heap)
        reached = 0.0
        self._bounds: list[tuple[float, int]] = []
        for index, part in shares_of({i: sources[i].weight for i in sorted(self._heaps)}).items():
            if part > 0:
                reached += part
                self._bounds.append((reached * 2.0**64, index))

    def __bool__(self) -> bool:
        return bool(self._heaps)

    def _next_source(self) -> int:
        if len(self._bounds) > 1:
            point = self._taken * _GOLDEN & _MASK
            for bound, index in self._bounds:
                if point < bound:
                    return index
        return self._bounds[-1][1]

    def take(self, count: int) -> Picks:
        """The next ``count`` samples. Raises ValueError when there is no stream to read."""
        if count and not self:
            raise ValueError("this island has no stream to read until the next committed slot")
        picked: list[tuple[int, int, int]] = []
        for _ in range(count):
            index = self._next_source()
            heap, source = self._heaps[index], self._sources[index]
            epoch, within, shard = heap[0]
            size = source.size(shard)
            picked.append((index, shard, epoch * size + within))
            following = (epoch, within + 1, shard) if within + 1 < size else (epoch + 1, 0, shard)
            heapq.heapreplace(heap, following)
            self._taken += 1
        return Picks(*np.array(picked, dtype=np.int64).reshape(-1, 3).T)

    def positions(self) -> dict[str, int]:
        """Return the current position of each assigned stream."""
        return {
            stream(self._sources[index].name, shard): epoch * self._sources[index].size(shard) + within
            for index, heap in self._heaps.items()
            for epoch, within, shard in heap
        }
