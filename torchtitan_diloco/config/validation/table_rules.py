"""Rules about the entries of arrays of tables, which name the entry."""

import json
import os
from collections.abc import Callable, Iterator

from torchtitan_diloco.config.schema.ranges import shards
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.standalone import mirror

Broken = tuple[tuple[str, ...], str]
"""(keys, the one to blame first; message)"""


def broken_tables(config: RunConfig) -> Iterator[Broken]:
    """Yield each rule violation in an array entry."""
    yield from _present_beyond_the_shards(config)
    yield from _options_without_input(config)
    yield from _unusable_shares(config)
    yield from _twice("data.sources", "path", config.data.paths, _place)
    if config.data.sources and not any(source.weight for source in config.data.sources):
        yield (
            ("data.sources[0].weight",),
            "is 0, and no other source has a weight; give at least one a weight above 0",
        )
    yield from _twice("islands", "name", [table.name for table in config.islands])
    yield from _broken_mirrors(config)


def _broken_mirrors(config: RunConfig) -> Iterator[Broken]:
    key, entries, valid = "hub.mirrors", config.hub.mirrors, []
    for i, entry in enumerate(entries):
        try:
            mirror.check_settings(entry.remote, entry.bwlimit, entry.rsh)
            valid.append(entry.remote)
        except mirror.UsageError as error:
            valid.append("")  # it may hold a key, which no message quotes
            yield (f"{key}[{i}].remote",), str(error)
    ids, taken = config.table_ids, []
    for i, island in enumerate(entry.island for entry in entries):
        if island is not None and (island in taken or island < 0 or (ids and island not in ids)):
            yield (f"{key}[{i}].island",), f"({island}) must be the id of an island that has no other mirror"
        taken.append(island)
    # Two mirrors of one folder would delete each other's files.
    yield from _twice(key, "remote", valid, lambda remote: remote.rstrip("/"))
    yield from _twice(key, "dir", [entry.dir for entry in entries], _place)


def _options_without_input(config: RunConfig) -> Iterator[Broken]:
    # A run folder's config.toml spells out the defaults that its run began with.
    defaults = {"text_key": ("text",), "format": (None, "auto"), "bos": ("auto", "always")}
    for i, source in enumerate(config.data.sources):
        for name, accepted in defaults.items():
            if not source.prepare_from and getattr(source, name) not in accepted:
                yield (
                    (f"data.sources[{i}].{name}",),
                    "applies only to prepare_from; set that, or remove this key",
                )


def _unusable_shares(config: RunConfig) -> Iterator[Broken]:
    for i, source in enumerate(config.data.sources):
        obstacles = {
            "excludes present, since the share selects the shards; remove that": source.present,
            "excludes prepare_from; remove that, and run `data prepare` with --share": source.prepare_from,
            'needs data.assignment = "elastic"; set that': config.data.assignment != "elastic",
        }
        for message in filter(obstacles.get, obstacles) if source.share else ():
            yield (f"data.sources[{i}].share",), message


def _present_beyond_the_shards(config: RunConfig) -> Iterator[Broken]:
    count = config.data.shards
    for i, source in enumerate(config.data.sources):
        last = max(shards(source.present), default=0)
        if last >= count:
            yield (
                (f"data.sources[{i}].present", "data.shards"),
                f"({json.dumps(source.present)}) names shard {last}, and data.shards = {count} are numbered from 0 to "
                f"{count - 1}; name only those or raise data.shards",
            )


def _place(path: str) -> str:
    """Canonicalize a path: resolve links, and map the files of a Megatron corpus to their prefix."""
    try:
        place = os.path.realpath(path) if path else ""
    except (OSError, ValueError):
        return path
    return place.removesuffix(".bin").removesuffix(".idx")


def _twice(
    table: str, key: str, values: list[str], meaning: Callable[[str], str] = lambda value: value
) -> Iterator[Broken]:
    """Report duplicate values, compared after normalization by ``meaning``."""
    first: dict[str, int] = {}
    for i, value in enumerate(values):
        if value and (before := first.get(meaning(value))) is not None:
            other = "" if values[before] == value else f" ({_quoted(values[before])}), written differently"
            yield (
                (f"{table}[{i}].{key}",),
                f"({_quoted(value)}) is already that of {table}[{before}]{other}; remove one of them "
                f"or give it another {key}",
            )
        first.setdefault(meaning(value), i)


def _quoted(value: str) -> str:
    return json.dumps(value, ensure_ascii=False)
