"""Check single values against the ranges that the schema declares."""

import json
from collections.abc import Iterator
from typing import Any

from torchtitan_diloco.config.parsing.expansion import Malformed, path_items
from torchtitan_diloco.config.parsing.values import nearest_choice
from torchtitan_diloco.config.schema.fields import declared, entry_tables, get, is_array_of_tables, keys
from torchtitan_diloco.config.schema.ranges import ONE_LINE, Range
from torchtitan_diloco.config.schema.run import RunConfig

RANGES = declared(Range)
TABLE_RANGES = {table: declared(Range, table) for table in entry_tables()}
"""Ranges for the keys of the entries of arrays of tables."""


def broken_ranges(config: RunConfig) -> Iterator[tuple[str, str]]:
    """(key, message) for each value outside its range; absent optional values have none."""
    for key, allowed in RANGES.items():
        for message in broken_range(get(config, key), allowed):
            yield key, message
    for key, path in path_items(config):
        if key.startswith("alerts.") and "://" in path:  # the message must not quote it
            yield (
                key,
                "must name a file, not the URL, which is a secret; write the URL to a file with mode 600",
            )
            continue
        for message in broken_range(path, ONE_LINE):
            yield key, message
        if isinstance(path, Malformed):
            yield key, f'cannot expand "{path}": {path.reason}'
    for key in filter(is_array_of_tables, keys()):
        for i, entry in enumerate(get(config, key)):
            for name, allowed in TABLE_RANGES[type(entry)].items():
                for message in broken_range(getattr(entry, name), allowed):
                    yield f"{key}[{i}].{name}", message


def broken_range(value: Any, allowed: Range) -> Iterator[str]:
    """Yield an error message if the value is out of range."""
    if value is not None and not allowed.holds(value):
        plugins = allowed.plugins()
        meant = nearest_choice(value, (*allowed.near, *plugins)) if allowed.near else None
        hint = f"; installed plug-ins: {', '.join(map(json.dumps, plugins))}" if plugins else ""
        hint += f"; did you mean {json.dumps(meant)}?" if meant else ""
        yield f"must be {allowed.wording}, got {json.dumps(value, ensure_ascii=False)}{hint}"
