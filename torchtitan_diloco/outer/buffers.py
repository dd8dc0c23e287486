"""The rule for a model's persistent float buffers, such as running statistics and the routing bias of experts.

No gradient trains a buffer, so an outer step can take it to a value that no island had, such as a negative variance.
Adding up deltas from different anchors does that too. For an *averaged* buffer, an island therefore sends its values in
place of a delta, in float32 whatever the codec, and their weighted mean is the new anchor.

The buffers keep their places in the fragments, so both rules store the same tensors. This module does not import torch.
"""

import hashlib
import json
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Mapping
from itertools import pairwise
from typing import Any, Final, Literal

SETTING = "island.buffers"
AVERAGE: Final = "average"
OUTER_STEP: Final = "outer_step"
Rule = Literal["average", "outer_step"]

AVERAGED_BUFFERS = "model.averaged_buffers"
"""The setting that islands compare. It is absent if no buffer is averaged."""

MARK = "averaged_buffers"
"""Key in the "own" part of a checkpoint's outer.json, and in an event tape, if the run averages buffers."""

Edges = tuple[int, ...]
"""The start and the stop of each averaged buffer in a fragment's flat tensor, in order."""


def as_settings(names: Collection[str]) -> dict[str, Any]:
    """Return the setting by which islands compare the names of their averaged buffers."""
    digest = hashlib.sha256(json.dumps(sorted(names)).encode()).hexdigest()[:8]
    return {AVERAGED_BUFFERS: {"count": len(names), "digest": digest}} if names else {}


def rule_of(description: Mapping[str, Any]) -> Rule | None:
    """Return the rule of a checkpoint's outer loop, or None if it has yet to commit a slot."""
    fragments = description.get("outer", {}).get("fragments", ())
    if not any(fragment["version"] for fragment in fragments):
        return None
    return AVERAGE if MARK in description.get("own", ()) else OUTER_STEP


def is_averaged(edges: Edges, offset: int) -> bool:
    """Return whether an element of a fragment belongs to an averaged buffer."""
    return bisect_right(edges, offset) % 2 == 1


def split_at(edges: Edges, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Split a range of a fragment, so that each part is either inside one averaged buffer or outside all of them."""
    inside = edges[bisect_right(edges, start) : bisect_left(edges, stop)]
    return pairwise((start, *dict.fromkeys(inside), stop))
