"""Limits that keep the time to reject a wrong TOML file short."""

from typing import Any

MAX_FILE_BYTES = 256 << 10
MAX_DEPTH = 32


def too_deep(value: Any, levels: int = MAX_DEPTH) -> bool:
    """Return whether tables and arrays are nested more than ``levels`` deep."""
    if not isinstance(value, dict | list):
        return False
    children = value.values() if isinstance(value, dict) else value
    return levels == 0 or any(too_deep(child, levels - 1) for child in children)
