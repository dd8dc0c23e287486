"""Compare two TOML files as they are written, without loading them as a run."""

import tomllib
from collections.abc import Mapping
from typing import Any


def written_values(toml: str) -> dict[str, Any]:
    """Return a file's values by dotted key. An array of tables is one value. Raises ValueError if it is not TOML."""
    return dotted(tomllib.loads(toml))


def changed_keys(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    return sorted(key for key in old.keys() | new.keys() if old.get(key) != new.get(key))


def dotted(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by dotted key."""
    found: dict[str, Any] = {}
    for name, value in table.items():
        found |= dotted(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return found
