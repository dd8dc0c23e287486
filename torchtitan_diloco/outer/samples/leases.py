"""Elastic data: the table of leased samples, which is part of the outer state and changes only at committed slots.

A *lease* is a block of samples that one island reads in order. Its name describes the block, and a position counts its
samples, so headers and ledgers treat it like a stream. Each header lists the leases that the island keeps and asks for a
*term's* worth of samples. Its slot renews these leases, and grants the lowest free samples if they run low. A lease that is
not renewed for a term expires, and its uncommitted samples are free again.

An island without leased samples reads a *claim*: free samples that no grant is about to take, in shards that other islands
avoid. The slot that merges them turns the claim into a lease.

A committed sample is never free again. A delta is merged only if its uncommitted samples are leased to its island or free:
a hub that schedules the slots checks this with ``Leases.contested``, and otherwise the island does, before it sends.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import Annotated, Any, NamedTuple, TypedDict

from msgspec import Meta

from torchtitan_diloco.outer.samples.assignment import Holds, split, stream
from torchtitan_diloco.outer.samples.places import (
    END,
    MOST_SHARDS,
    Block,
    Layout,
    Region,
    format_mask,
    parse_mask,
)
from torchtitan_diloco.util.schema import Natural, convert

SETTING, ELASTIC = "data.assignment", "elastic"
FULL = 1.5
"""Terms of samples that a grant brings an island's leases up to, once they hold less than one."""

_NAME = re.compile(r"([^/]+)/([^@]+)@(\d{1,15})#(\d{1,15})\.(\d{1,15})(\+\d{1,15})?", re.ASCII)


class LeaseName(NamedTuple):
    """ "<source>/<shards>@<first place>#<island>.<turn>". A claim adds "+<number>", to differ from the island's others."""

    source: str
    mask: int
    begin: int
    island: int
    turn: int
    claim: int | None = None

    def __str__(self) -> str:
        suffix = "" if self.claim is None else f"+{self.claim}"
        return f"{self.source}/{format_mask(self.mask)}@{self.begin}#{self.island}.{self.turn}{suffix}"

    def block(self, layout: Layout, first: int, last: int) -> Block:
        """Return the samples at the positions [first, last)."""
        return Block(self.mask, *(layout.after(self.mask, self.begin, count) for count in (first, last)))


def is_lease(name: str) -> bool:
    """Tell the name of a lease from that of a stream."""
    return "@" in name


@lru_cache(maxsize=1 << 14)
def parse_name(name: str) -> LeaseName:
    """Raises ValueError."""
    if not (match := _NAME.fullmatch(name)) or not (mask := parse_mask(match[2])):
        raise ValueError(f"{name!r} is not the name of a lease")
    claim = None if match[6] is None else int(match[6])
    return LeaseName(match[1], mask, int(match[3]), int(match[4]), int(match[5]), claim)


class Request(TypedDict):
    """The part of a header that asks for leases.

    Attributes:
        term: Number of committed slots for which leases are granted and renewed.
        turn: That of the island's table. Leases granted since are renewed too.
        keep: The leases that the island will go on reading.
        sources: Source -> [its samples, its shards, the samples that the island reads in a term].
    """

    term: Annotated[int, Meta(ge=1, lt=1 << 40)]
    turn: Natural
    keep: list[str]
    sources: dict[str, Annotated[list[Natural], Meta(min_length=3, max_length=3)]]


def layout_in(request: Request, source: str) -> Layout:
    return Layout(*request["sources"][source][:2])


def check_request(island: int, request: Request, positions: Mapping[str, int], holds: Holds) -> None:
    """Raise ValueError unless these fields of a header fit together."""
    for ranges in holds.values():
        parse_mask(ranges)
    for source, (samples, shards, wanted) in request["sources"].items():
        if not 1 <= shards <= min(samples, MOST_SHARDS) or wanted * shards >= END >> 8:
            raise ValueError(
                f"source {source} has {samples} samples in {shards} shards, of which {wanted} are wanted"
            )
    for name, position in positions.items():
        lease = parse_name(name)
        if lease.island != island or lease.source not in request["sources"]:
            raise ValueError(f"lease {name} belongs to another island or to an unknown source")
        layout = layout_in(request, lease.source)
        if lease.mask > layout.everything or not 0 <= position * layout.shards < END >> 8:
            raise ValueError(f"position {position} of lease {name} is outside its source")


class Lease(NamedTuple):
    """An entry of the table. One that is read to its end stays until it expires, for the deltas of other fragments.

    Attributes:
        done, size: The numbers of its committed samples and of all.
        expires: The turn at which it expires.
        wanted: The samples of its source that the island reads in a term.
    """

    done: Natural
    size: Natural
    expires: Natural
    wanted: Natural


@dataclass(frozen=True, slots=True)
class Pool:
    """One source's free samples and its leases, by name."""

    layout: Layout
    free: Region
    leases: Mapping[str, Lease] = field(default_factory=dict)

    @classmethod
    def of(cls, source: str, layout: Layout, positions: Mapping[str, int]) -> "Pool":
        """Create the pool of a source whose streams have been read up to ``positions``."""
        streams = ((*split(name), position) for name, position in positions.items())
        read = {
            shard: position for name, shard, position in streams if name == source and shard < layout.shards
        }
        return cls(layout, Region.past(layout, read))

    def unleased(self, name: str, position: int) -> Block:
        """Return the samples before ``position`` that the lease of this name, if there is one, does not cover."""
        size = self.leases[name].size if name in self.leases else 0
        return parse_name(name).block(self.layout, size, max(size, position))

    def wanted(self) -> dict[int, int]:
        """Return the samples that each island with a lease reads in a term."""
        latest = sorted(self.leases.items(), key=lambda item: item[1].expires)
        return {parse_name(name).island: lease.wanted for name, lease in latest}

    def consumed(self) -> Region:
        """Return the committed samples, which include the skipped ones."""
        region = Region(self.free.begins, tuple(self.layout.everything & ~mask for mask in self.free.masks))
        for name, lease in self.leases.items():
            region -= parse_name(name).block(self.layout, lease.done, lease.size)
        return region

    def count_consumed(self) -> int:
        """Count the samples of ``consumed``, without building their region."""
        taken = sum(map(self.layout.size, self.free.missing(Block(self.layout.everything, 0))))
        return taken - sum(lease.size - lease.done for lease in self.leases.values())

    def rest_of_epoch(self, mask: int) -> tuple[int, int]:
        """Return the first epoch with uncommitted samples in these shards, and the number of its free samples there."""
        layout = self.layout
        places = [self.free.first(layout, mask, 1)[-1].end - 1]
        for name, lease in self.leases.items():
            about = parse_name(name)
            if about.mask & mask and lease.done < lease.size:
                places.append(layout.after(about.mask, about.begin, lease.done + 1) - 1)
        epoch = min(places) // layout.samples
        free = self.free.blocks(Block(mask, 0, (epoch + 1) * layout.samples))
        return epoch, sum(map(layout.size, free))


class _Draft:
    """A pool while a slot changes it."""

    def __init__(self, source: str, pool: Pool, turn: int) -> None:
        self._source, self._turn = source, turn
        self._layout, self._free, self._leases = pool.layout, pool.free, dict(pool.leases)
        self._claimed: list[str] = []

    def pool(self) -> Pool:
        return Pool(self._layout, self._free, dict(sorted(self._leases.items())))

    def commit(self, name: str, position: int) -> None:
        lease = self._leases.get(name, Lease(0, 0, 0, 0))
        if position > lease.size:
            self._free -= parse_name(name).block(self._layout, lease.size, position)
            self._claimed.append(name)
        self._leases[name] = lease._replace(done=max(position, lease.done), size=max(position, lease.size))

    def renew(
        self, requests: Mapping[int, Request], keep: Mapping[int, set[str]], read: Mapping[str, int]
    ) -> dict[int, list[str]]:
        """Renew the leases that are kept or read, and let others expire. Return the kept ones by island."""
        kept: dict[int, list[str]] = {island: [] for island in requests}
        for name, lease in list(self._leases.items()):
            about = parse_name(name)
            request = requests.get(about.island)
            unseen = request and about.claim is None and about.turn >= request["turn"]
            if is_kept := request and (unseen or name in keep[about.island]):
                kept[about.island].append(name)
            if request and (is_kept or name in read):
                wanted = request["sources"][self._source][2]
                self._leases[name] = lease._replace(expires=self._turn + request["term"], wanted=wanted)
            elif lease.expires <= self._turn:
                self._free += about.block(self._layout, lease.done, lease.size)
                del self._leases[name]
        return kept

    def extend_claims(self) -> None:
        """Lease the samples that follow a claim, which its island has gone on reading."""
        for name in filter(self._leases.__contains__, self._claimed):
            lease, about = self._leases[name], parse_name(name)
            block = self._free.prefix(about.block(self._layout, lease.size, lease.size + lease.wanted))
            self._free -= block
            self._leases[name] = lease._replace(size=lease.size + self._layout.size(block))

    def grant(self, island: int, request: Request, mask: int, kept: Sequence[str]) -> None:
        wanted = request["sources"][self._source][2]
        claims = [name for name in kept if parse_name(name).claim is not None]
        stock = sum(self._leases[name].size - self._leases[name].done for name in kept if name not in claims)
        # The claims of initial members begin at the lowest free samples. Give the slower ones time to report theirs.
        is_early = self._turn < request["term"] // 2 and sum(map(self._left_in_epoch, claims)) > wanted // 4
        if stock >= wanted or is_early:
            return
        for block in self._free.first(self._layout, mask, int(FULL * wanted) - stock):
            self._free -= block
            if size := self._layout.size(block):
                name = LeaseName(self._source, block.mask, block.begin, island, self._turn)
                self._leases[str(name)] = Lease(0, size, self._turn + request["term"], wanted)

    def _left_in_epoch(self, name: str) -> int:
        """Count a lease's unread samples in the epoch in which it begins."""
        lease, about, layout = self._leases[name], parse_name(name), self._layout
        in_epoch = Block(about.mask, about.begin, (about.begin // layout.samples + 1) * layout.samples)
        return max(0, min(lease.size, layout.size(in_epoch)) - lease.done)


class _PoolDescription(NamedTuple):
    samples: Natural
    shards: Natural
    free: list[tuple[Natural, str]]
    leases: dict[str, Lease]


class _Description(TypedDict):
    turn: Natural
    pools: dict[str, _PoolDescription]


@dataclass(frozen=True)
class Leases:
    """The pools of all sources after ``turn`` committed slots."""

    turn: int = 0
    pools: Mapping[str, Pool] = field(default_factory=dict)

    def pool(self, source: str, layout: Layout, streams: Mapping[str, int]) -> Pool:
        """Return a source's pool. That of a source without leases so far begins at the positions of its ``streams``."""
        return self.pools.get(source) or Pool.of(source, layout, streams)

    @cached_property
    def positions(self) -> dict[str, int]:
        """The committed position of each lease."""
        return {name: lease.done for pool in self.pools.values() for name, lease in pool.leases.items()}

    @property
    def islands(self) -> list[int]:
        """The islands that have taken part in a slot within the last term."""
        return sorted({parse_name(name).island for name in self.positions})

    def contested(
        self, reads: Mapping[int, tuple[Request, Mapping[str, int]]], streams: Mapping[str, int]
    ) -> list[int]:
        """List the islands that have read samples which are neither theirs nor free. The first to claim a sample gets it."""
        pools: dict[str, Pool] = {}
        losers = []
        for island, (request, positions) in reads.items():
            taken: dict[str, Pool] = {}
            for name, position in positions.items():
                source = parse_name(name).source
                layout = layout_in(request, source)
                pool = taken.get(source) or pools.get(source) or self.pool(source, layout, streams)
                if pool.layout != layout or (block := pool.unleased(name, position)) not in pool.free:
                    losers.append(island)
                    break
                if block.begin < block.end:
                    taken[source] = Pool(layout, pool.free - block, pool.leases)
            else:
                pools |= taken
        return losers

    def commit(
        self,
        requests: Mapping[int, Request],
        holds: Mapping[int, Holds],
        read: Mapping[str, int],
        streams: Mapping[str, int],
    ) -> "Leases":
        """Return the table after a committed slot.

        Args:
            requests, holds: Those of the slot's members.
            read: The positions that the slot commits.
            streams: See ``pool``.
        """
        pools, requests = dict(self.pools), dict(sorted(requests.items()))
        for request in requests.values():
            for source in request["sources"].keys() - pools.keys():
                pools[source] = Pool.of(source, layout_in(request, source), streams)
        drafts = {source: _Draft(source, pool, self.turn) for source, pool in sorted(pools.items())}
        for name, position in sorted(read.items()):
            drafts[parse_name(name).source].commit(name, position)
        keep = {island: set(request["keep"]) for island, request in requests.items()}
        for source, draft in drafts.items():
            asking = {island: request for island, request in requests.items() if source in request["sources"]}
            kept = draft.renew(asking, keep, read)
            draft.extend_claims()
            for island, request in asking.items():
                draft.grant(island, request, parse_mask(holds[island].get(source, "")), kept[island])
        return Leases(self.turn + 1, {source: draft.pool() for source, draft in drafts.items()})

    def released(self) -> "Leases":
        """Return the table with which another run continues: all samples that are not committed are free."""
        pools = {}
        for source, pool in self.pools.items():
            free = pool.free
            for name, lease in pool.leases.items():
                free += parse_name(name).block(pool.layout, lease.done, lease.size)
            pools[source] = Pool(pool.layout, free)
        return Leases(0, pools)

    @cached_property
    def description(self) -> dict[str, Any]:
        """The table as JSON data, which must not be modified."""
        pools = {
            source: (
                *pool.layout,
                [*zip(pool.free.begins, map(format_mask, pool.free.masks), strict=True)],
                pool.leases,
            )
            for source, pool in self.pools.items()
        }
        data: dict[str, Any] = json.loads(json.dumps({"turn": self.turn, "pools": pools}))
        return data

    @classmethod
    def from_json(cls, data: Any) -> "Leases":
        """Parse a ``description``. Raises ValueError."""
        described: _Description = convert(data, _Description)
        pools = {}
        for source, (samples, shards, free, leases) in described["pools"].items():
            begins, masks = tuple(begin for begin, _ in free), tuple(parse_mask(mask) for _, mask in free)
            names = [parse_name(name) for name in leases]
            if (
                not 1 <= shards <= min(samples, MOST_SHARDS)
                or begins[:1] != (0,)
                or list(begins) != sorted(set(begins))
                or max([*masks, *(name.mask for name in names)]).bit_length() > shards
                or any(name.source != source for name in names)
                or any(lease.done > lease.size for lease in leases.values())
            ):
                raise ValueError(f"the leases of source {source} are malformed")
            pools[source] = Pool(Layout(samples, shards), Region(begins, masks), leases)
        return cls(described["turn"], pools)


def run_positions(description: Mapping[str, Any]) -> dict[str, int]:
    """Return each stream's position after its last committed sample. Raises ValueError.

    ``description`` is that of an outer state, or a ledger's ``head`` entry.
    """
    positions = {name: end for name, end in description.get("positions", {}).items() if not is_lease(name)}
    if "leases" in description:
        for source, pool in Leases.from_json(description["leases"]).pools.items():
            for block in pool.consumed().blocks(Block(pool.layout.everything, 0)):
                positions |= {stream(source, shard): end for shard, _, end in pool.layout.positions(block)}
    return positions
