"""The name by which islands and hub refer to one outer state."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import xxhash

from torchtitan_diloco.outer.history.rollback import generation_of, standing
from torchtitan_diloco.outer.state import OuterState


def state_key(description: Mapping[str, Any]) -> str:
    """Hash the generation, slot, anchors and lineages of a state given by ``OuterState.describe``."""
    fragments = " ".join(entry["digest"] + entry["lineage"] for entry in description["fragments"])
    place = standing(generation_of(description), description["slot"])
    return xxhash.xxh3_128_hexdigest(f"{place} {fragments}".encode())


def key_of_state(state: OuterState) -> str:
    """Return a state's ``state_key``, in a time that does not depend on the number of islands or streams."""
    return state_key(replace(state, positions={}, members={}).describe())
