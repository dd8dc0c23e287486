"""The order of a run's samples: sources are split into shards, each read as an endless stream over epochs.

Epoch e of a source with n samples is a permutation of them (`permute`), keyed by the run's seed and the source. Shard s
of S holds the indices p of it with p % S == s, so shards differ by at most one sample and together hold each once per epoch.
In a divided corpus, the same holds for each part and its own shards. `Mixture` interleaves an island's streams.

No order is stored or shuffled in memory, so any island can compute at any time which sample a position stands for, and a
resumed run needs one integer per stream.
"""

import hashlib
import heapq
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.reading.permutation import GOLDEN, MASK, permute
from torchtitan_diloco.data.reading.unread_first import UnreadFirst
from torchtitan_diloco.outer.samples.assignment import compact, expand, split, stream

logger = logging.getLogger(__name__)

NAME_LENGTH = 12
"""Hex digits of a manifest's digest that name a source within a run."""

PHASE_OFFSET = 7919
"""The distance between two islands' first places in the sequence that chooses the sources."""

_CACHED_SAMPLES = 1 << 15
"""Cache an epoch's whole order up to this many samples, since permuting a few costs as much as many."""


class Part(NamedTuple):
    """A part of a divided corpus, whose ``samples`` are in ``shards`` shards from the shard ``first`` on."""

    first: int
    shards: int
    samples: int

    def sizes(self) -> dict[int, int]:
        """Return the samples of each of its shards in an epoch."""
        return {self.first + k: shard_size(self.samples, self.shards, k) for k in range(self.shards)}


@dataclass(frozen=True, kw_only=True, slots=True)
class Source:
    """A source's identity and sharding. Equal names mean equal samples on every island.

    ``shards`` is the shard count, and ``present`` lists the shards that this island may read. A divided corpus
    has the ``parts`` that the island stores. Its ``samples`` are then an estimate, by which the islands count leases.
    In a branch with longer sequences, ``unread_first`` has the order of one epoch, for the source or for each of its parts.
    """

    name: str
    samples: int
    shards: int
    seed: int
    weight: float = 1.0
    present: tuple[int, ...] = ()
    parts: tuple[Part, ...] = ()
    unread_first: tuple[UnreadFirst, ...] = ()

    @classmethod
    def cut(
        cls, digest: str, samples: int, *, shards: int, seed: int, weight: float = 1.0, present: str = ""
    ) -> "Source":
        """A source of ``samples`` samples in ``shards`` shards (fewer if it has fewer samples).

        digest: of its manifest. seed: of the run. present: ranges of shards, "" for all.
        Raises ValueError when ``present`` is not a list of ranges below the number of shards.
        """
        count = min(shards, samples)
        chosen = expand(present) if present else list(range(count))
        if present and (not chosen or chosen[-1] >= shards):
            raise ValueError(f"{present!r} is not a list of shards below {shards}")
        keyed = hashlib.sha256(f"{seed}/{digest}".encode()).digest()
        return cls(
            name=digest[:NAME_LENGTH],
            samples=samples,
            shards=count,
            seed=int.from_bytes(keyed[:8], "little"),
            weight=weight,
            present=tuple(shard for shard in chosen if shard < count),
        )

    def stored_as(self, parts: tuple[Part, ...]) -> "Source":
        """Return the source of an island that stores these parts of it."""
        return replace(self, parts=parts, present=tuple(shard for part in parts for shard in part.sizes()))

    def describe(self, path: str, name: str = "") -> dict[str, Any]:
        """Return the source's entry in a ledger."""
        parts = {"parts": self.parts} if self.parts else {}
        named = {"name": name} if name else {}
        return {"path": path, "samples": self.samples, "shards": self.shards, **parts, **named}

    def size(self, shard: int) -> int:
        """Samples of a shard in an epoch."""
        return shard_size(self.samples, self.shards, shard)

    @property
    def streams(self) -> list[str]:
        """The streams this island may read."""
        return [stream(self.name, shard) for shard in self.present]


def shard_size(samples: int, shards: int, shard: int) -> int:
    """Samples of one shard in an epoch: places p of ``range(samples)`` with p % shards == shard."""
    return samples // shards + (shard < samples % shards)


@dataclass(frozen=True, slots=True)
class Picks:
    """Consecutive samples of an island, as parallel arrays [n].

    source: index in the list of sources. shard. position: in its stream.
    """

    source: npt.NDArray[np.int64]
    shard: npt.NDArray[np.int64]
    position: npt.NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, rows: slice | npt.NDArray[np.bool_]) -> "Picks":
        return Picks(self.source[rows], self.shard[rows], self.position[rows])

    def counts(self, sources: Sequence[Source]) -> dict[str, int]:
        """Count the samples per stream."""
        width = int(self.shard.max(initial=0)) + 1
        found, counts = np.unique(self.source * width + self.shard, return_counts=True)
        return {
            stream(sources[key // width].name, key % width): count
            for key, count in zip(found.tolist(), counts.tolist(), strict=True)
        }


def holds(sources: Sequence[Source]) -> dict[str, str]:
    """Return the available shards that an island advertises to the others."""
    return {source.name: compact(source.present) for source in sources if source.present}


def ids_of(picks: Picks, sources: Sequence[Source]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """(id in its source, epoch) of each pick, int64 [n] both."""
    ids, epochs = np.empty(len(picks), dtype=np.int64), np.empty(len(picks), dtype=np.int64)
    for index in set(picks.source.tolist()):
        source = sources[index]
        here = picks.source == index
        shard, position = picks.shard[here], picks.position[here]
        if source.parts:
            ids[here], epochs[here] = _ids_in_parts(shard, position, source)
            continue
        sizes = source.samples // source.shards + (shard < source.samples % source.shards)
        epoch, within = np.divmod(position, sizes)
        places = within * source.shards + shard
        found = np.empty_like(places)
        for number in np.unique(epoch).tolist():
            chosen = epoch == number
            found[chosen] = _ordered(places[chosen], source, number)
        ids[here], epochs[here] = found, epoch
    return ids, epochs


def _ids_in_parts(
    shard: npt.NDArray[np.int64], position: npt.NDArray[np.int64], source: Source
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Like `ids_of`. The ids number the samples of the stored parts, one part after another."""
    table = np.array(source.parts)
    part = np.searchsorted(table[:, 0], shard, side="right") - 1
    first, shards, samples = table[part].T
    epoch, within = np.divmod(position, samples // shards + (shard - first < samples % shards))
    places = within * shards + shard - first
    ids = table[:, 2].cumsum()[part] - samples
    for index, number in set(zip(part.tolist(), epoch.tolist(), strict=True)):
        chosen = (part == index) & (epoch == number)
        own = source.parts[index]
        order = _order_of(source, index, number)
        ids[chosen] += order(places[chosen], own.samples, seed=source.seed + own.first, epoch=number)
    return ids, epoch


def _ordered(places: npt.NDArray[np.int64], source: Source, epoch: int) -> npt.NDArray[np.int64]:
    order = _order_of(source, 0, epoch)
    if order is permute and source.samples <= _CACHED_SAMPLES:
        return _whole_order(source.samples, source.seed, epoch)[places].astype(np.int64)
    return order(places, source.samples, seed=source.seed, epoch=epoch)


def _order_of(source: Source, part: int, epoch: int) -> Callable[..., npt.NDArray[np.int64]]:
    """Return `permute`, or the function that takes its place in this epoch."""
    if source.unread_first and source.unread_first[part].epoch == epoch:
        return source.unread_first[part].permute
    return permute


@lru_cache(maxsize=512)  # a mixture may have hundreds of small sources; 32 MB at most
def _whole_order(samples: int, seed: int, epoch: int) -> npt.NDArray[np.uint16]:
    return permute(np.arange(samples), samples, seed=seed, epoch=epoch).astype(np.uint16)


def check_streams(names: Iterable[str], sources: Sequence[Source]) -> list[str]:
    """Return the streams that belong to none of the sources."""
    by_name = {source.name: source for source in sources}
    unknown = []
    for name in names:
        source, shard = split(name)
        if source not in by_name or shard >= by_name[source].shards:
            unknown.append(name)
    return unknown


def shares_of[K](weights: Mapping[K, float]) -> dict[K, float]:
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
    """Return the indices of the sources of ``count`` samples, from element ``start`` of `Mixture`'s sequence on."""
    points = (np.arange(count, dtype=np.uint64) + np.uint64(start)) * np.uint64(GOLDEN) / 2.0**64
    used = np.flatnonzero(shares)
    return used[np.searchsorted(np.cumsum(shares)[used[:-1]], points, side="right")].astype(np.int64)


class Mixture:
    """Draws samples from ``share``, starting at ``positions``. ``phase`` offsets the sequence per island.

    Sources are chosen by weight using multiples of the golden ratio modulo 1 (the Kronecker sequence), so in any interval
    each source is within a few samples of its share. Positions are the only state, and weights may differ between islands
    or change by amendment. Within a source the least advanced stream is chosen, so all streams finish an epoch together.
    """

    def __init__(
        self, sources: Sequence[Source], share: Iterable[str], positions: Mapping[str, int], phase: int = 0
    ) -> None:
        self._sources = sources
        by_name = {source.name: index for index, source in enumerate(sources)}
        self._heaps: dict[int, list[tuple[int, int, int]]] = {}  # source -> (epoch, within, shard)
        self._taken = phase * PHASE_OFFSET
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
            point = self._taken * GOLDEN & MASK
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
