"""Assign data to islands as a pure function of the outer state, so that every member knows all assignments.

Each source has a fixed set of shards. A *stream* ("<source>/<shard>") is one shard repeated over epochs; positions count
samples. Streams are reassigned only at committed slots, when all islands know their positions.

A rotating one in ``RESERVE`` shards stays unassigned. An island that missed the last committed slot reads those or, if they
are too few, the shards of absent members, so it need not wait for its first slot. If two islands still read the same stream,
``quorum.select_participants`` counts only one.

If training overlaps with slots, shards are permanent and there is no reserve: see ``lasting_share``.

A loader of the user's has no shards. ``Series`` names its positions, and ``FirstSequence`` shows whether two islands read
the same data.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, TypedDict

RESERVE = 8
"""One in this many shards stays unassigned."""

Holds = Mapping[str, str]
"""Shards that an island can read, by source: ``{"3f2a...": "0-63"}``; ranges joined by commas."""

UNCOUNTED = "uncounted"
"""The layout of a series that begins at a loader's saved state, so that only that state leads back to it."""
_SERIES_STREAM = re.compile(r"loader\.(\d+)\.(\d+)\.(\w+)/\d+")

FIRST_SEQUENCE = "data.first_sequence"
RECORDED_FIRST_SEQUENCE = "first_sequence"
"""The key in a model record's settings that keeps the ``FirstSequence`` for later jobs."""


def stream(source: str, shard: int) -> str:
    return f"{source}/{shard}"


def split(name: str) -> tuple[str, int]:
    """Parse a stream name into (source, shard). Raises ValueError if it is malformed."""
    source, slash, shard = name.rpartition("/")
    if not slash or not source or not shard.isascii() or not shard.isdigit():
        raise ValueError(f"{name!r} is not the name of a stream")
    return source, int(shard)


def compact(shards: Iterable[int]) -> str:
    """``[0, 1, 2, 7]`` -> ``"0-2,7"``."""
    runs: list[list[int]] = []
    for shard in sorted(set(shards)):
        if runs and shard == runs[-1][1] + 1:
            runs[-1][1] = shard
        else:
            runs.append([shard, shard])
    return ",".join(f"{first}-{last}" if last > first else f"{first}" for first, last in runs)


def expand(ranges: str) -> list[int]:
    """Invert ``compact``, returning sorted shards. Raises ValueError for malformed input."""
    shards: set[int] = set()
    for part in filter(None, ranges.split(",")):
        first, dash, last = part.partition("-")
        low = int(first)
        high = int(last if dash else first)
        if not 0 <= low <= high or high - low > 1 << 20:
            raise ValueError(f"{part!r} is not a range of shards")
        shards.update(range(low, high + 1))
    return sorted(shards)


def held_streams(islands: Iterable[Holds]) -> set[str]:
    """Return the streams that any of the islands can read."""
    return {
        stream(source, shard)
        for holds in islands
        for source, ranges in holds.items()
        for shard in expand(ranges)
    }


def furthest(*positions: Mapping[str, int]) -> dict[str, int]:
    """Return the highest position of each name."""
    ends: dict[str, int] = {}
    for each in positions:
        for name, end in each.items():
            ends[name] = max(end, ends.get(name, 0))
    return ends


def owners(members: Mapping[int, Holds | None], turn: int, assumed: Holds) -> dict[str, int]:
    """Map streams to members, except the reserved streams of sources with at least ``RESERVE`` shards.

    An island that bootstraps alone reads everything until the first slot, as in single-island training.

    Args:
        members: Islands of the last committed slot and their shards. None (unknown at bootstrap) counts as ``assumed``.
        turn: Number of committed slots. Shards rotate by one member per slot, so that islands of different speeds do not
            drift apart in epochs.
    """
    alone = list(members.values()) == [None]
    held: dict[str, dict[int, list[int]]] = {}
    for island in sorted(members):
        holds = members[island]
        for source, ranges in (assumed if holds is None else holds).items():
            for shard in expand(ranges):
                held.setdefault(source, {}).setdefault(shard, []).append(island)
    return {
        stream(source, shard): islands[(shard + turn) % len(islands)]
        for source, shards in sorted(held.items())
        for shard, islands in sorted(shards.items())
        if alone or len(shards) < RESERVE or shard % RESERVE != turn % RESERVE
    }


@dataclass(frozen=True, slots=True)
class Share:
    """The streams an island reads until the next committed slot. A ``guest`` owns none of them."""

    streams: tuple[str, ...]
    guest: bool


def share_of(
    island: int,
    holds: Holds,
    members: Mapping[int, Holds | None],
    turn: int,
    present: Collection[int],
) -> Share:
    """Return the streams for ``island``. ``present``, the islands believed to be alive, affects only guests."""
    owner = owners(members, turn, holds)
    held = held_streams([holds])
    mine = tuple(name for name, member in owner.items() if member == island and name in held)
    if mine:
        return Share(mine, guest=False)
    guests = sorted(set(present) - set(owner.values()) | {island})
    # The reserve, plus shards that no member of the last slot held, such as a newcomer's own source.
    free = sorted(held - owner.keys())
    if len(free) < len(guests):  # an absent member may return and read its own shards
        free = [name for name, member in owner.items() if member not in present and name in held] + free
    return Share(tuple(free[guests.index(island) :: len(guests)]), guest=True)


def lasting_share(island: int, holds: Holds, islands: int) -> Share:
    """Return the permanent streams of ``island``. Only the ``islands`` initial members have any."""
    shards = [(source, shard) for source, ranges in sorted(holds.items()) for shard in expand(ranges)]
    return Share(tuple(stream(source, k) for source, k in shards if k % islands == island), guest=False)


class Series(NamedTuple):
    """The batches that one island has drawn since its loader last began.

    A loader that cannot seek has a series as the source of its streams, so that the outer state carries its positions
    like those of shards. Such a position is the number of sequences that the island has drawn from one part of the
    loader's data.

    Attributes:
        number: Grows whenever the island begins another series. Its highest one is the current one.
        layout: The settings that decide which batches the loader yields from its beginning, or ``UNCOUNTED``.
    """

    island: int
    number: int
    layout: str

    def stream(self, part: int) -> str:
        return stream(f"loader.{self.island}.{self.number}.{self.layout}", part)


def series_of(name: str) -> Series | None:
    """Return the series of a stream, or None if it belongs to a corpus."""
    found = _SERIES_STREAM.fullmatch(name)
    return Series(int(found[1]), int(found[2]), found[3]) if found else None


def latest_series(positions: Mapping[str, int]) -> dict[int, Series]:
    """Return the current series of each island that has one."""
    every = {series for name in positions if (series := series_of(name))}
    return {series.island: series for series in sorted(every)}


def is_counted(positions: Mapping[str, int]) -> bool:
    """Return whether a run has counted its batches from their beginning. Releases before 1.0 counted none."""
    return any(series and series.layout != UNCOUNTED for series in map(series_of, positions))


class FirstSequence(TypedDict):
    """The first sequence that an island drew from the user's own loader. It must differ between islands."""

    island: int
    digest: str
    loader_ranks: int


def is_same_data(one: FirstSequence | None, other: FirstSequence | None) -> bool:
    """Return whether two different islands began with the same sequence."""
    if not (one and other) or one["island"] == other["island"]:
        return False
    return one["digest"] == other["digest"] and one["loader_ranks"] == other["loader_ranks"]


def describe_same_data(one: FirstSequence, other: FirstSequence) -> str:
    remedy = (
        "make the loader split its data by dp_rank and dp_world_size"
        if one["loader_ranks"]
        else "set data.loader_ranks on all islands"
    )
    first, second = sorted((one["island"], other["island"]))
    return (
        f"reading different data (islands {first} and {second} draw the same batches from the loader of job.base; "
        f"{remedy}, see docs/guides/own-code.md#split-your-loaders-data)"
    )
