"""The defaults by which a branch with another sequence length keeps its origin's held-out text, and finds its unread text.

They refer to the first run of a line of branches, which has chosen the held-out text and has usually read by far the most.
As stored defaults, they outlast the origin's folder, and reach the sites that have never had it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.outer.samples.assignment import split
from torchtitan_diloco.store.branch_point import BranchPoint

SEQ_LEN = "data.origin_seq_len"
POSITIONS = "data.origin_positions"

TOLERANCE = 1e-3
"""Neighboring shards share one entry of `POSITIONS` if their positions differ by at most this share."""
MOST_ENTRIES = 8192
"""Islands send their defaults in one message. With more entries, the shards of each source share their mean position."""


def origin_defaults(config: RunConfig, point: BranchPoint) -> dict[str, Any]:
    """Return the defaults of both keys for a run that starts from ``point``. Raises UserError if that is damaged."""
    settings = point.settings()
    data = settings.get("data", {})
    if not data.get("sources"):
        return {SEQ_LEN: None, POSITIONS: None}
    length = settings["training"]["seq_len"]
    first_length = data.get("origin_seq_len") or length
    if config.training.seq_len == length == first_length:
        return {SEQ_LEN: None, POSITIONS: None}
    checkpoint = config.checkpoint
    is_restarted = checkpoint.initial_load_model_only or "dataloader" in checkpoint.exclude_from_loading
    if is_restarted or config.data.seed != data["seed"]:
        return {SEQ_LEN: first_length, POSITIONS: None}
    if length != first_length:
        return {SEQ_LEN: first_length, POSITIONS: data.get("origin_positions")}
    streams, _ = point.positions() or ({}, {})
    return {SEQ_LEN: length, POSITIONS: packed(streams, data["shards"])}


def packed(streams: Mapping[str, int], shards: int) -> dict[str, float]:
    """Return the positions of streams under keys such as "SOURCE/0-63", which cover at least ``shards`` shards."""
    by_source: dict[str, dict[int, int]] = defaultdict(dict)
    for name, position in sorted(streams.items()):
        source, shard = split(name)
        if position:
            by_source[source][shard] = position
    entries: dict[str, float] = {}
    means: dict[str, float] = {}
    for source, read in by_source.items():
        positions = [read.get(shard, 0) for shard in range(max(shards, max(read) + 1))]
        means[f"{source}/0-{len(positions) - 1}"] = float(sum(positions) // len(positions))
        for first, last in _similar_ranges(positions):
            entries[f"{source}/{first}-{last}"] = float(min(positions[first : last + 1]))
    return entries if len(entries) <= MOST_ENTRIES else means


def _similar_ranges(positions: Sequence[int]) -> Iterator[tuple[int, int]]:
    first = 0
    for shard, position in enumerate(positions):
        if abs(position - positions[first]) > TOLERANCE * positions[first]:
            yield first, shard - 1
            first = shard
    yield first, len(positions) - 1


def unpacked(entries: Mapping[str, float]) -> dict[str, list[int]]:
    """Return the position in each shard, by source, from the result of `packed`."""
    by_source: dict[str, dict[int, int]] = defaultdict(dict)
    for key, position in entries.items():
        source, _, shards = key.partition("/")
        first, last = map(int, shards.split("-"))
        by_source[source] |= dict.fromkeys(range(first, last + 1), int(position))
    return {
        source: [read.get(shard, 0) for shard in range(max(read) + 1)] for source, read in by_source.items()
    }
