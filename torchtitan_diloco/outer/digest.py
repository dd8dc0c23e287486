"""Digests of tensors and the hash chain that names a run's history."""

import hashlib
import json
import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
import xxhash


class Checksum:
    """Incremental XXH3-128 of a tensor's bytes.

    It runs at memory speed, ten times faster than SHA-256, and detects accidental differences, not tampering. Like torch's
    formats, it requires a little-endian host.
    """

    def __init__(self) -> None:
        self._state = xxhash.xxh3_128()

    def add(self, piece: np.ndarray) -> None:
        """Hash the next contiguous values. Pass a tensor's ``numpy()`` view, which is faster to slice."""
        self._state.update(piece.data)

    def hex(self) -> str:
        """Return the checksum so far, in hex."""
        return self._state.hexdigest()

    def digest(self) -> str:
        """Return the checksum in the format of the function ``digest``."""
        return digest_of_checksum(self._state.digest())


def digest_of_checksum(checksum: bytes) -> str:
    """Return the ``digest`` of the values with this XXH3-128."""
    return hashlib.sha256(checksum).hexdigest()


def digest(flat: torch.Tensor) -> str:
    """Return an anchor's identifier: the SHA-256 (hex) of the XXH3-128 of a contiguous CPU tensor.

    Islands compare digests to check bitwise equality. They already trust each other with the weights, so a slower
    cryptographic hash of all bytes would add no protection.
    """
    checksum = Checksum()
    checksum.add(flat.detach().contiguous().numpy())
    return checksum.digest()


def is_finite(flat: torch.Tensor) -> bool:
    """Whether every element is finite, without a temporary of the tensor's size.

    A finite sum has finite terms; where it is not, min and max decide, which propagate NaN.
    """
    if flat.numel() == 0 or math.isfinite(flat.sum().item()):
        return True
    return all(math.isfinite(extreme.item()) for extreme in torch.aminmax(flat))


def link(
    lineage: str,
    slot: int,
    fragment: int,
    anchor_digest: str,
    participants: list[int],
    members: Iterable[int],
    amendments: Sequence[Any] = (),
) -> str:
    """Extend a lineage, the hash chain over committed slots.

    Args:
        members: All recipients of the result. If a non-contributing member commits and is lost, and the others commit in a
            separate attempt, the anchors match but the committed data positions do not.
        amendments: Amendments adopted by this slot, as JSON.
    """
    entry = [lineage, slot, fragment, anchor_digest, participants, sorted(members)]
    if amendments:
        entry.append(amendments)
    return hashlib.sha256(json.dumps(entry, sort_keys=True).encode()).hexdigest()
