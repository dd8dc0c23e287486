"""The limits within which a hub lengthens the sync interval for slow links. The hub and `plan` share them."""

MAX_STRETCH = 4.0
"""The default of ``hub.max_stretch``."""
LONGEST_GAP = 2.5
"""Sync intervals between two slots. After three without a merge, islands reconnect and `no_merge` is raised."""
GAIN = 2
"""An island that is behind gains on the hub if it downloads this many bytes for each byte of new results."""


def longest_gap(max_stretch: float, share: float) -> float:
    """Return the most sync intervals from one slot to the next, whose fragment has ``share`` of the parameters."""
    return min(max_stretch * share, LONGEST_GAP)
