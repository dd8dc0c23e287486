"""Iterate over an island's leases batch by batch, tracking their positions (see ``outer.samples.leases``)."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import replace

import numpy as np

from torchtitan_diloco.data.reading.mixture import draw_sources, shares_of
from torchtitan_diloco.data.reading.streams import Picks, Source, ids_of
from torchtitan_diloco.data.reading.walk import Batch
from torchtitan_diloco.outer.samples.leases import parse_name
from torchtitan_diloco.outer.samples.places import Layout, shards_of

Spans = Mapping[str, tuple[int, int]]
"""Lease -> its position and the position at which to stop, in the order of reading."""


class LeaseWalk:
    """Draws sources by weight, and reads each source's leases one after another. See ``Walk`` for the arguments.

    Attributes:
        taken: Samples yielded by this object.
    """

    def __init__(self, sources: Sequence[Source], batch_size: int, phase: int = 0) -> None:
        self._given = self._sources = [*sources]
        self._batch_size, self._phase = batch_size, phase
        self.layouts = {s.name: Layout(s.samples, s.shards) for s in sources if s.present}
        self.taken = 0
        self.assign({})

    @property
    def sources(self) -> Sequence[Source]:
        return self._given

    def __bool__(self) -> bool:
        return bool(self._positions)

    def assign(self, spans: Spans) -> None:
        """Switch to these leases. The last of each source must be endless."""
        self._positions = {name: position for name, (position, _) in spans.items()}
        self._stops = {name: stop for name, (_, stop) in spans.items()}

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Change the mixture weights. Omitted sources use their original weight."""
        self._sources = [replace(s, weight=weights.get(s.name, s.weight)) for s in self._given]

    def shares(self) -> dict[str, float]:
        """Return the share of the samples of each source that the island holds."""
        return shares_of({source.name: source.weight for source in self._sources if source.present})

    def positions(self) -> dict[str, int]:
        return dict(self._positions)

    def fork(self) -> "LeaseWalk":
        """Return a walk that continues as this one would, and shares no state with it."""
        other = copy(self)
        other._positions = self.positions()
        return other

    def epoch(self) -> int:
        """Return the lowest epoch of the leases that have samples left."""
        leases = [(parse_name(name), at) for name, at in self._positions.items() if at < self._stops[name]]
        layouts = self.layouts
        return min(n.block(layouts[n.source], 0, at).end // layouts[n.source].samples for n, at in leases)

    def next_batch(self, first: int, count: int) -> Batch:
        """Consume the island's next micro-batch and return ``count`` of its samples, starting at index ``first``."""
        shares, start = self.shares(), self._phase * 7919 + sum(self._positions.values())
        drawn = draw_sources(
            [shares.get(source.name, 0.0) for source in self._sources], start, self._batch_size
        )
        picks = Picks(drawn, np.empty_like(drawn), np.empty_like(drawn))
        for index, source in enumerate(self._sources):
            rows = np.flatnonzero(drawn == index)
            for name, position in self._positions.items():
                size = min(len(rows), self._stops[name] - position)
                if size > 0 and parse_name(name).source == source.name:
                    picks.shard[rows[:size]], picks.position[rows[:size]] = self._locate(name, position, size)
                    self._positions[name], rows = position + size, rows[size:]
            assert not len(rows), f"the leases of source {source.name} have run out"
        self.taken += self._batch_size
        own = picks[first : first + count]
        return own.source, *ids_of(own, self._sources)

    def _locate(self, name: str, position: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the shards and the stream positions of a lease's next samples."""
        lease = parse_name(name)
        layout, shards = self.layouts[lease.source], shards_of(lease.mask)
        indices = layout.before(lease.mask, lease.begin) + position + np.arange(count)
        epoch, within = np.divmod(indices, layout.before(lease.mask, layout.samples))
        row, column = np.divmod(within, len(shards))
        shard = np.array([shards[i] for i in column.tolist()])
        return shard, epoch * (
            layout.samples // layout.shards + (shard < layout.samples % layout.shards)
        ) + row
