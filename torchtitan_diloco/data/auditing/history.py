"""Reconstruct a run's history from ledger entries: validate them, and link them into chains of committed slots.

The hub can commit a slot whose result reaches every island only through a heal. No ledger has a ``commit`` entry for it, but
the ``head`` entry written after the heal has the stream positions. Such slots become one link of kind ``gap``: that head,
with ``slot`` the last unrecorded slot and ``parent`` the lineage before the gap, or None where the ledgers begin.
"""

import math
from bisect import bisect_left, insort_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any

import msgspec

from torchtitan_diloco.outer.samples.assignment import expand, split, stream
from torchtitan_diloco.outer.samples.leases import LeaseName, Leases, is_lease, parse_name, run_positions
from torchtitan_diloco.outer.samples.places import MOST_SHARDS, Block, Layout, Region

Entry = Mapping[str, Any]
_Count = Annotated[int, msgspec.Meta(ge=0)]


class _Stream(str):
    """The name of a shard's stream or of a lease."""


class _Shards(str):
    """Ranges of shard numbers."""


class _Range(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    begin: _Count
    end: _Count

    def __post_init__(self) -> None:
        if self.begin > self.end:
            raise ValueError("the range ends before it begins")


class _Source(msgspec.Struct):
    path: str
    samples: _Count
    shards: Annotated[int, msgspec.Meta(gt=0)]
    parts: list[tuple[_Count, Annotated[int, msgspec.Meta(gt=0, le=MOST_SHARDS)], _Count]] = []


_PARSERS: dict[type, Callable[[str], object]] = {
    _Stream: lambda name: parse_name(name) if is_lease(name) else split(name),
    _Shards: expand,
}

_Streams = dict[_Stream, _Range]
_Positions = dict[_Stream, _Count]
_Holds = dict[str, _Shards]
_PLACE = {"t": float, "island": int, "lineage": str, "slot": int, "tokens_total": float}
_FIELDS: dict[str, dict[str, Any]] = {
    "start": {"sources": dict[str, _Source], "holds": _Holds},
    "head": {**_PLACE, "positions": _Positions},
    "commit": {
        **_PLACE,
        "parent": str,
        "consumed": dict[int, _Streams],
        "skipped": dict[int, _Streams],
        "members": dict[int, _Holds],
    },
    "dropped": {"lineage": str, "streams": _Streams, "cause": str},
    "rollback": {"generation": _Count, "step": _Count, "slot": _Count, "lineage": str, "positions": _Positions},
    "fork": {"island": int, "slot": _Count},
    "reading": {"lineage": str, "streams": _Streams},
}  # fmt: skip
_SCHEMAS = {kind: msgspec.defstruct(kind, fields.items()) for kind, fields in _FIELDS.items()}


def is_entry(kind: str, entry: dict[str, Any]) -> bool:
    """Return whether an entry, which may have been edited by hand, has the fields and types that its ``kind`` requires.

    Unknown kinds are accepted.
    """
    try:
        msgspec.convert(entry, _SCHEMAS.get(kind, Any), str_keys=True, dec_hook=_parse_text)
        if "leases" in entry:
            Leases.from_json(entry["leases"])
        msgspec.convert(entry.get("mixture", ""), str)
    except ValueError:
        return False
    return True


def _parse_text(kind: type[str], value: object) -> str:
    """Check a string that has a syntax of its own, for msgspec. Raises ValueError."""
    _PARSERS[kind](msgspec.convert(value, str))
    return kind(value)


def committed_ends(entry: Entry) -> Iterator[tuple[str, int]]:
    """Yield the stream and the end of each range that an entry records as consumed or skipped."""
    for streams in (*entry.get("consumed", {}).values(), *entry.get("skipped", {}).values()):
        for name, (_, end) in streams.items():
            yield name, end


def source_of(name: str) -> str:
    return parse_name(name).source if is_lease(name) else split(name)[0]


def block_of(name: str, layout: Layout, begin: int, end: int) -> Block:
    """Return the samples at the positions [begin, end) of a lease or a stream. Shards that the source lacks are left out."""
    if is_lease(name):
        lease = parse_name(name)
        mask = lease.mask
        first = lease.begin
    else:
        mask = 1 << min(split(name)[1], layout.shards)
        first = 0
    if not (mask := mask & layout.everything):
        return Block(0, 0, 0)
    return Block(mask, layout.after(mask, first, begin), layout.after(mask, first, end))


def committed_positions(entries: Iterable[Entry]) -> dict[str, int]:
    """Return each stream's position after the last sample that a ledger records as committed."""
    ends: dict[str, int] = {}
    layouts: dict[str, Layout] = {}

    def reach(positions: Iterable[tuple[str, int]]) -> None:
        ends.update({name: end for name, end in positions if end > ends.get(name, 0)})

    for entry in entries:
        if entry["kind"] == "start":
            layouts |= {name: Layout(s["samples"], s["shards"]) for name, s in entry["sources"].items()}
        elif entry["kind"] in ("head", "rollback"):
            reach(run_positions(entry).items())
        reach(committed_ends(entry))
    for name in list(filter(is_lease, ends)):
        source = source_of(name)
        count = ends.pop(name)
        # The ledgers of a source's own sites have its layout.
        if layout := layouts.get(source):
            reach(
                (stream(source, k), end) for k, _, end in layout.positions(block_of(name, layout, 0, count))
            )
    return ends


class TableAtHead:
    """The samples that were committed when an island wrote a ``head`` entry, whose table lacks the expired leases."""

    def __init__(self, head: Entry) -> None:
        self._positions = head["positions"]
        pools = Leases.from_json(head["leases"]).pools if "leases" in head else {}
        self.consumed = {source: (pool.layout, pool.consumed()) for source, pool in pools.items()}
        # By source, the samples that the unexpired leases have consumed.
        self._in_table: dict[str, Region] = {}
        for name, end in self._positions.items():
            if pool := pools.get(source := source_of(name)):
                block = block_of(name, pool.layout, 0, end)
                self._in_table[source] = self._in_table.get(source, Region()) + block

    def has_committed(self, name: str, end: int) -> bool:
        """Return whether the sample before a position of a lease or a stream is among them."""
        if name in self._positions or not end or source_of(name) not in self.consumed:
            return bool(end <= self._positions.get(name, 0))
        layout, consumed = self.consumed[source_of(name)]
        # If another lease has consumed the same samples, this one belongs to a history that was not continued.
        whole = block_of(name, layout, 0, end)
        elsewhere = self._in_table.get(source_of(name), Region())
        if sum(map(layout.size, elsewhere.missing(whole))) < layout.size(whole):
            return False
        last = block_of(name, layout, end - 1, end)
        return not any(layout.size(part) for part in consumed.missing(last))


class RecordedSamples:
    """The samples that a chain of ledger entries has accounted for."""

    def __init__(self) -> None:
        self._regions: dict[str, Region] = {}
        self._added: dict[str, int] = {}

    def add_missing(self, head: Entry, reached: Mapping[str, int]) -> dict[str, int]:
        """Account for the samples that ``head`` has committed beyond the ``reached`` positions of leases and streams.

        Returns them as leases of no island, with their sizes.
        """
        missing = {}
        for source, (layout, consumed) in TableAtHead(head).consumed.items():
            region = self._regions.get(source, Region())
            for name, end in reached.items():
                if end > self._added.get(name, 0) and source_of(name) == source:
                    region += block_of(name, layout, 0, end)
                    self._added[name] = end
            for block in consumed.blocks(Block(layout.everything, 0)):
                for part in region.missing(block):
                    if size := layout.size(part):
                        missing[str(LeaseName(source, part.mask, part.begin, 0, head["slot"] + 1, 0))] = size
                    region += part
            self._regions[source] = region
        return missing


def rollbacks_in(entries: Iterable[Entry]) -> list[Entry]:
    """Return the ``rollback`` entries, one of each generation, oldest first."""
    found = {entry["generation"]: entry for entry in entries if entry["kind"] == "rollback"}
    return [found[generation] for generation in sorted(found)]


def surviving(entries: Sequence[Entry], rollbacks: Iterable[Entry]) -> list[Entry]:
    """Remove from one island's ledger what these rollbacks, and its own, have discarded."""
    known = [*rollbacks, *rollbacks_in(entries)]
    kept = []
    generation = slot = 0  # of the island's state
    for entry in entries:
        if entry["kind"] == "rollback":
            generation = max(generation, entry["generation"])
            slot = entry["slot"]
        elif entry["kind"] in ("head", "commit"):
            slot = entry["slot"] + (entry["kind"] == "commit")
        # Samples that were read after the target, but not committed, are discarded too.
        reach = slot + (entry["kind"] in ("dropped", "rollback"))
        if entry["kind"] == "start" or all(
            r["generation"] <= generation or reach <= r["slot"] for r in known
        ):
            kept.append(entry)
    return kept


def _abandoned(entries: Sequence[Entry]) -> set[str]:
    """Return the lineages that a later ``fork`` entry of their ledger has given up."""
    lineages = set()
    first_lost: dict[int, float] = {}  # by island
    for entry in reversed(entries):
        limit = first_lost.get(entry.get("island", -1), math.inf)
        if entry["kind"] == "fork":
            first_lost[entry["island"]] = min(limit, entry["slot"])
        elif entry["kind"] in ("head", "commit") and entry["slot"] - (entry["kind"] == "head") >= limit:
            lineages.add(entry["lineage"])
    return lineages


class History:
    """The commits and gaps among ledger entries. Without ``heals``, a gap always begins a chain."""

    def __init__(self, entries: Sequence[Entry], *, heals: bool) -> None:
        self._links = {entry["lineage"]: entry for entry in entries if entry["kind"] == "commit"}
        # The winner of a fork may have read the same samples, so the positions cannot rule these out as ancestors.
        abandoned = _abandoned(entries)
        candidates = [link for link in self._links.values() if link["lineage"] not in abandoned]
        self._by_age = sorted(candidates, key=_age, reverse=True)[::-1]  # the first of equals wins
        for head in sorted((e for e in entries if e["kind"] == "head"), key=lambda e: e["slot"]):
            if head["lineage"] and head["lineage"] not in self._links:
                gap = {**head, "kind": "gap", "slot": head["slot"] - 1}
                self._links[head["lineage"]] = gap | {"parent": self._before(gap) if heals else None}
                if head["lineage"] not in abandoned:
                    insort_left(self._by_age, self._links[head["lineage"]], key=_age)

    def chain(self, lineage: str) -> list[Entry]:
        """Return the links that lead to ``lineage``, oldest first, as far back as the ledgers go."""
        return list(self._ancestors(lineage))[::-1]

    def _ancestors(self, lineage: str) -> Iterator[Entry]:
        seen = set()
        while lineage in self._links and lineage not in seen:
            seen.add(lineage)
            yield self._links[lineage]
            lineage = self._links[lineage]["parent"]

    def _before(self, gap: Entry) -> str | None:
        """Return the newest lineage that can precede a gap. A history that read beyond the gap's positions cannot."""
        table = TableAtHead(gap)

        def precedes(link: Entry) -> bool:
            is_earlier = link["slot"] < gap["slot"] and link["tokens_total"] <= gap["tokens_total"]
            return is_earlier and all(table.has_committed(name, end) for name, end in _ends(link))

        earlier = bisect_left(self._by_age, gap["slot"], key=lambda link: link["slot"])
        newest = next(filter(precedes, (self._by_age[i] for i in reversed(range(earlier)))), None)
        found = None
        for link in self._ancestors(newest["lineage"]) if newest else ():
            if not precedes(link):
                found = None
                continue
            found = found or link["lineage"]
            if link["kind"] == "gap":  # the links before it were checked against its positions
                break
        return found


def _age(link: Entry) -> tuple[int, float]:
    return link["slot"], link["t"]


def _ends(link: Entry) -> Iterator[tuple[str, int]]:
    """Yield the stream positions that a link reached."""
    if link["kind"] == "gap":
        yield from link["positions"].items()
    else:
        yield from committed_ends(link)
