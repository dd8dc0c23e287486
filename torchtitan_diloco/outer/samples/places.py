"""Sets of a source's samples, in a form whose size depends on neither the number of samples nor that of shards.

The *place* of a sample is its index in the source's order, counted over all epochs. Within an epoch, place p belongs to shard
p modulo the shard count (see ``data.reading.streams``). A *mask* is a set of shards, as the bits of an integer.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from torchtitan_diloco.outer.samples.assignment import compact, expand
from torchtitan_diloco.util.schema import LARGEST

END = LARGEST - 1
"""The end of a block that continues through all epochs."""
MOST_SHARDS = 1 << 20
LONGEST_PERIOD = 256  # of a mask that is written as a pattern

_RANGE = r"\d{1,7}(?:-\d{1,7})?"
_RANGES = rf"(?:{_RANGE}(?:,{_RANGE})*)?"
_MASK = re.compile(rf"({_RANGES})(?:%(\d{{1,3}})=({_RANGES}))?", re.ASCII)


@lru_cache(maxsize=4096)
def shards_of(mask: int) -> tuple[int, ...]:
    return tuple(shard for shard, bit in enumerate(reversed(f"{mask:b}")) if bit == "1")


def periodic(pattern: int, period: int, shards: int) -> int:
    """Repeat a mask of ``period`` shards over ``shards`` shards."""
    repeats = ((1 << period * (shards // period + 1)) - 1) // ((1 << period) - 1)
    return pattern * repeats & ((1 << shards) - 1)


@lru_cache(maxsize=4096)
def format_mask(mask: int) -> str:
    """Write a mask as ranges, "0-2,7". If it is shorter, "0-62%8=0,6" gives a range and the remainders that it keeps."""
    shards = shards_of(mask)
    ranges = compact(shards)
    for period in range(2, min(LONGEST_PERIOD, len(ranges))):
        low, high = shards[0], shards[-1]
        if mask >> low + period == mask >> low & ((1 << max(0, high + 1 - low - period)) - 1):
            return min(ranges, f"{low}-{high}%{period}={compact(k % period for k in shards)}", key=len)
    return ranges


@lru_cache(maxsize=4096)
def parse_mask(text: str) -> int:
    """Invert ``format_mask``. Raises ValueError."""
    if not (match := _MASK.fullmatch(text)) or (match[2] and not int(match[2])):
        raise ValueError(f"{text!r} is not a set of shards")
    mask = _bits(match[1])
    return mask & periodic(_bits(match[3]), int(match[2]), mask.bit_length()) if match[2] else mask


def _bits(ranges: str) -> int:
    shards = expand(ranges)
    digits = bytearray(b"0" * (max(shards, default=0) + 1))
    for shard in shards:
        digits[~shard] = ord("1")
    return int(digits, 2)


class Block(NamedTuple):
    """The samples of some shards at the places [begin, end)."""

    mask: int
    begin: int
    end: int = END


class Layout(NamedTuple):
    """The numbers of a source's samples and shards. Masks passed to its methods must have a shard."""

    samples: int
    shards: int

    @property
    def everything(self) -> int:
        return (1 << self.shards) - 1

    def before(self, mask: int, place: int) -> int:
        """Count the samples of ``mask`` before a place. For one shard, that is the position in its stream."""
        if mask == self.everything:  # as in most leases, of which each slot goes through several per source
            return place

        def in_epoch(places: int) -> int:
            rows, rest = divmod(places, self.shards)
            return rows * mask.bit_count() + (mask & ((1 << rest) - 1)).bit_count()

        epochs, rest = divmod(place, self.samples)
        return epochs * in_epoch(self.samples) + in_epoch(rest)

    def size(self, block: Block) -> int:
        return self.before(block.mask, block.end) - self.before(block.mask, block.begin)

    def after(self, mask: int, begin: int, count: int) -> int:
        """Return the place that follows the first ``count`` samples of ``mask`` from ``begin`` on."""
        if not count or mask == self.everything:
            return begin + count
        epoch, last = divmod(self.before(mask, begin) + count - 1, self.before(mask, self.samples))
        row, column = divmod(last, mask.bit_count())
        return epoch * self.samples + row * self.shards + shards_of(mask)[column] + 1

    def positions(self, block: Block) -> Iterator[tuple[int, int, int]]:
        """Yield the shards in which a block has samples, each with the range of their stream positions."""
        (first, begin), (last, end) = divmod(block.begin, self.samples), divmod(block.end, self.samples)
        for shard in shards_of(block.mask):
            size, low, high = (-((shard - places) // self.shards) for places in (self.samples, begin, end))
            if first * size + low < last * size + high:
                yield shard, first * size + low, last * size + high


@dataclass(frozen=True, slots=True)
class Region:
    """A union of blocks: ``masks[i]`` holds from the place ``begins[i]`` to the next one. Neighbouring masks differ."""

    begins: tuple[int, ...] = (0,)
    masks: tuple[int, ...] = (0,)

    @classmethod
    def past(cls, layout: Layout, positions: Mapping[int, int]) -> "Region":
        """Return the samples from a stream position on, which is given by shard and defaults to 0."""
        rows: dict[int, int] = {}
        for shard, position in positions.items():
            epoch, row = divmod(position, layout.before(1 << shard, layout.samples))
            place = epoch * layout.samples + row * layout.shards
            rows[place] = rows.get(place, 0) | 1 << shard
        region = cls((0,), (layout.everything,))
        for place, mask in rows.items():
            region -= Block(mask, 0, place)
        return region

    def blocks(self, within: Block) -> Iterator[Block]:
        """Yield the intersection with a block in order of place, including the stretches with an empty mask."""
        for i in range(bisect_right(self.begins, within.begin) - 1, len(self.begins)):
            begin = max(self.begins[i], within.begin)
            if begin >= within.end:
                return
            end = self.begins[i + 1] if i + 1 < len(self.begins) else END
            yield Block(self.masks[i] & within.mask, begin, min(end, within.end))

    def missing(self, within: Block) -> list[Block]:
        """Return the parts of a block that the region lacks."""
        parts = (Block(within.mask & ~part.mask, part.begin, part.end) for part in self.blocks(within))
        return [part for part in parts if part.mask]

    def prefix(self, block: Block) -> Block:
        """Return the block up to the first part that the region lacks."""
        return block._replace(end=min((part.begin for part in self.missing(block)), default=block.end))

    def __contains__(self, block: Block) -> bool:
        return not self.missing(block)

    def __add__(self, block: Block) -> "Region":
        return self._with(block, block.mask)

    def __sub__(self, block: Block) -> "Region":
        return self._with(block, 0)

    def _with(self, block: Block, bits: int) -> "Region":
        begins: list[int] = []
        masks: list[int] = []
        for place in sorted({*self.begins, block.begin, block.end} - {END}):
            mask = self.masks[bisect_right(self.begins, place) - 1]
            if block.begin <= place < block.end:
                mask = mask & ~block.mask | bits
            if not masks or mask != masks[-1]:
                begins.append(place)
                masks.append(mask)
        return Region(tuple(begins), tuple(masks))

    def first(self, layout: Layout, mask: int, count: int) -> list[Block]:
        """Return the region's first ``count`` samples in the shards of ``mask``. Blocks without samples are included."""
        found = []
        for part in self.blocks(Block(mask, 0)):
            if part.mask and count > 0:
                size = layout.size(part)
                end = part.end if size <= count else layout.after(part.mask, part.begin, count)
                found.append(part._replace(end=end))
                count -= size
        return found
