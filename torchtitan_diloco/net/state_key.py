"""The name by which islands and hub refer to one outer state."""

from collections.abc import Mapping
from typing import Any

import xxhash


def state_key(description: Mapping[str, Any]) -> str:
    """Hash the slot, anchors and lineages of a state given by ``OuterState.describe``."""
    fragments = " ".join(entry["digest"] + entry["lineage"] for entry in description["fragments"])
    return xxhash.xxh3_128_hexdigest(f"{description['slot']} {fragments}".encode())
