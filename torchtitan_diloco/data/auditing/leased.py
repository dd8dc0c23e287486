"""Relate the leases in ledger entries to streams, and to the table in a ``head`` entry, which lacks expired ones."""

from collections.abc import Iterable, Mapping
from typing import Any

from torchtitan_diloco.data.auditing.entries import committed_ends
from torchtitan_diloco.outer.samples.assignment import split, stream
from torchtitan_diloco.outer.samples.leases import LeaseName, Leases, is_lease, parse_name, run_positions
from torchtitan_diloco.outer.samples.places import Block, Layout, Region


def source_of(name: str) -> str:
    return parse_name(name).source if is_lease(name) else split(name)[0]


def block_of(name: str, layout: Layout, begin: int, end: int) -> Block:
    """Return the samples at the positions [begin, end) of a lease or a stream. Shards that the source lacks are left out."""
    mask, first = parse_name(name)[1:3] if is_lease(name) else (1 << min(split(name)[1], layout.shards), 0)
    if not (mask := mask & layout.everything):
        return Block(0, 0, 0)
    return Block(mask, layout.after(mask, first, begin), layout.after(mask, first, end))


def committed_positions(entries: Iterable[Mapping[str, Any]]) -> dict[str, int]:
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
        source, count = source_of(name), ends.pop(name)
        # The ledgers of a source's own sites have its layout.
        if layout := layouts.get(source):
            reach(
                (stream(source, k), end) for k, _, end in layout.positions(block_of(name, layout, 0, count))
            )
    return ends


class TableAtHead:
    """The samples that were committed when an island wrote a ``head`` entry."""

    def __init__(self, head: Mapping[str, Any]) -> None:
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

    def add_missing(self, head: Mapping[str, Any], reached: Mapping[str, int]) -> dict[str, int]:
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
