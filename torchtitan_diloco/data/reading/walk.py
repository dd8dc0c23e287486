"""Iterate over an island's streams or leases batch by batch, tracking their positions."""

from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from copy import copy
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Samples, Sequences, read_mixed
from torchtitan_diloco.data.reading.streams import (
    PHASE_OFFSET,
    Mixture,
    Picks,
    Source,
    draw_sources,
    holds,
    ids_of,
    shares_of,
)
from torchtitan_diloco.outer.samples.assignment import split
from torchtitan_diloco.outer.samples.leases import parse_name
from torchtitan_diloco.outer.samples.places import Layout, shards_of
from torchtitan_diloco.util.runtime import in_background

_LOOK_AHEAD = 4096
"""Maximum number of samples whose order is precomputed; the window doubles up to this."""

Batch = tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.int64]]
"""(index of the source, id in it, epoch), all [n]."""

Spans = Mapping[str, tuple[int, int]]
"""Lease -> its position and the position at which to stop, in the order of reading."""

Rows = dict[tuple[int, int], Sequences]
"""Single sequences, by the index of their source and their id in it."""


class Walk:
    """Positions of the streams an island reads. batch_size: samples of one micro-batch of the whole island."""

    def __init__(self, sources: Sequence[Source], batch_size: int, phase: int = 0) -> None:
        self._given = self._sources = sources
        self._batch_size = batch_size
        self._phase = phase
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

    def latest(self) -> Picks:
        """Return the whole micro-batch that was consumed last. Call it before any other method."""
        assert self._ahead is not None
        return self._ahead[self._used - self._batch_size : self._used]

    def _advance(self) -> None:
        inactive = self._inactive
        self._begin = {name: p for name, p in self.positions().items() if name not in inactive}
        batches = self._look_ahead
        self._look_ahead = max(1, min(2 * batches, _LOOK_AHEAD // self._batch_size))
        self._ahead, self._used, self._own = self._mixture.take(batches * self._batch_size), 0, None


class LeaseWalk:
    """Draws sources by weight, and reads each source's leases (see ``outer.samples.leases``) one after another.

    The sources follow the sequence of `draw_sources`, which gives each its share only over a stretch that keeps growing.

    Args:
        by_lease: Whether the place in that sequence is the sum of the leases' positions, as for ``data.mixing = "by_lease"``.
            See `Walk` for the other arguments.

    Attributes:
        taken: Samples yielded by this object.
    """

    def __init__(
        self, sources: Sequence[Source], batch_size: int, phase: int = 0, *, by_lease: bool = False
    ) -> None:
        self._given = self._sources = [*sources]
        self._batch_size = batch_size
        self._phase = phase
        self._by_lease = by_lease
        self._batches = 0  # before the next one, since the run began
        self.layouts = {s.name: Layout(s.samples, s.shards) for s in sources if s.present}
        self.taken = 0
        self._latest: Picks | None = None
        self._shares: dict[str, float] | None = None  # until the weights change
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
        self._by_source: dict[str, list[str]] = {}
        for name in spans:
            self._by_source.setdefault(parse_name(name).source, []).append(name)

    def seek(self, batches: int) -> None:
        """Draw the sources that follow this many of the island's micro-batches. The leases keep their positions."""
        self._batches = batches

    def weigh(self, weights: Mapping[str, float]) -> None:
        """Change the mixture weights. Omitted sources use their original weight."""
        self._sources = [replace(s, weight=weights.get(s.name, s.weight)) for s in self._given]
        self._shares = None

    def shares(self) -> Mapping[str, float]:
        """Return the share of the samples of each source that the island holds."""
        if self._shares is None:
            self._shares = shares_of({each.name: each.weight for each in self._sources if each.present})
        return self._shares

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
        shares = self.shares()
        place = sum(self._positions.values()) if self._by_lease else self._batches * self._batch_size
        start = self._phase * PHASE_OFFSET + place
        drawn = draw_sources(
            [shares.get(source.name, 0.0) for source in self._sources], start, self._batch_size
        )
        picks = Picks(drawn, np.empty_like(drawn), np.empty_like(drawn))
        for index in set(drawn.tolist()):
            source = self._sources[index]
            rows = np.flatnonzero(drawn == index)
            for name in self._by_source.get(source.name, ()):
                position = self._positions[name]
                size = min(len(rows), self._stops[name] - position)
                if size > 0:
                    picks.shard[rows[:size]], picks.position[rows[:size]] = self._locate(name, position, size)
                    self._positions[name], rows = position + size, rows[size:]
            assert not len(rows), f"the leases of source {source.name} have run out"
        self.taken += self._batch_size
        self._batches += 1
        self._latest = picks
        own = picks[first : first + count]
        return own.source, *ids_of(own, self._sources)

    def latest(self) -> Picks:
        """Return the whole micro-batch that was consumed last."""
        assert self._latest is not None
        return self._latest

    def _locate(
        self, name: str, position: int, count: int
    ) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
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


class ReadAhead:
    """Reads one rank's batches, each from its place in the island's batch: ``count`` samples from index ``first`` on.

    After every ``per_step`` batches, a thread reads those that a copy of the walk yields next, so that the GPUs do not
    wait for the disk. That is only a forecast: the walk itself still chooses every batch, so a new assignment or new
    weights apply at once. If the forecast has missed a sample or has failed, the caller's thread reads the batch, and
    meets any error itself.
    """

    def __init__(self, samples: Sequence[Samples], first: int, count: int) -> None:
        self._samples = samples
        self._place = first, count
        self._taken = 0  # batches of the current step
        self._forecast: Future[Rows] | None = None

    def next_batch(self, walk: Walk | LeaseWalk, per_step: int) -> Sequences:
        """Advance ``walk`` by one batch, and return this rank's sequences of it. A step has ``per_step`` batches."""
        sources, ids, _ = walk.next_batch(*self._place)
        ready = self._ready()
        keys = list(zip(sources.tolist(), ids.tolist(), strict=True))
        if all(key in ready for key in keys):
            batch = Sequences(*map(np.stack, zip(*(ready[key] for key in keys), strict=True)))
        else:
            batch = read_mixed(self._samples, sources, ids)
        self._taken += 1
        if self._taken >= per_step:
            self._taken = 0
            self._forecast = in_background(self._read_step, walk.fork(), per_step, name="read-ahead")
        return batch

    def _ready(self) -> Rows:
        """Wait for the forecast's sequences."""
        if self._forecast is None or self._forecast.exception():
            return {}
        return self._forecast.result()

    def _read_step(self, walk: Walk | LeaseWalk, per_step: int) -> Rows:
        batches = [walk.next_batch(*self._place) for _ in range(per_step)]
        sources, ids, _ = map(np.concatenate, zip(*batches, strict=True))
        sequences = read_mixed(self._samples, sources, ids)  # in one call, which requests all tokens at once
        keys = zip(sources.tolist(), ids.tolist(), strict=True)
        return dict(zip(keys, map(Sequences, *sequences), strict=True))
