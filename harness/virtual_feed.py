"""The production sample order without a corpus, as the data feed of a virtual site."""

from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import Batch, LeaseWalk, Walk


class LeasedFeed:
    """Reads leases once the method assigns some, and otherwise streams, as ``CorpusDataLoader`` does."""

    placed = True
    batches_per_step = 1

    def __init__(self, sources: Sequence[Source], batch_size: int, island: int) -> None:
        self.sources, self.batch_size = sources, batch_size
        self.walk, self.leases = Walk(sources, batch_size, island), LeaseWalk(sources, batch_size, island)

    def next_batch(self) -> Batch:
        return (self.leases or self.walk).next_batch(0, self.batch_size)

    def holds(self) -> dict[str, str]:
        return self.walk.holds()

    def positions(self) -> dict[str, int]:
        return self.walk.positions()

    def assign(self, positions: Mapping[str, int]) -> None:
        self.walk.assign(positions)

    def weigh(self, weights: Mapping[str, float]) -> None:
        self.walk.weigh(weights)
        self.leases.weigh(weights)

    def describe(self) -> dict[str, Any]:
        sources = {s.name: s.describe(s.name) for s in self.sources}
        return {"seed": 0, "sources": sources}
