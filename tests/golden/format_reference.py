"""The layout of a fragment and the hashes of its history, for the reference. Imports nothing of ours."""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
import xxhash

Tensors = Mapping[str, np.ndarray]
"""By name; rows of a tensor are named ``name[start:stop]``."""

ROWS = re.compile(r"^(.*)\[(\d+):(\d+)\]$")


def place(name: str) -> tuple[str, int]:
    """Where a tensor, or rows of it, stand in a flat buffer: by name, then by row."""
    rows = ROWS.match(name)
    return (rows[1], int(rows[2])) if rows else (name, 0)


def flatten(tensors: Tensors) -> np.ndarray:
    """One 1-D buffer, tensors in the order of their names and rows."""
    return np.concatenate(
        [np.ascontiguousarray(tensors[name]).reshape(-1) for name in sorted(tensors, key=place)]
    )


def digest_of(flat: np.ndarray) -> str:
    """SHA-256 of the XXH3-128 of the bytes."""
    return hashlib.sha256(xxhash.xxh3_128_digest(flat.tobytes())).hexdigest()


def sha256(flat: np.ndarray) -> str:
    return hashlib.sha256(flat.tobytes()).hexdigest()


def link(lineage: str, entry: list[Any], adopted: list[Mapping[str, Any]]) -> str:
    """Extend a fragment's hash chain by a slot's entry, and by the amendments that the slot has adopted, if any."""
    linked = [lineage, *entry, adopted] if adopted else [lineage, *entry]
    return hashlib.sha256(json.dumps(linked, sort_keys=True).encode()).hexdigest()
