"""What islands tell each other to keep pace (``semi_sync.keep_pace``)."""

from typing import NamedTuple

SETTING = "semi_sync.keep_pace"
SLOWER = 1.03
"""An island skips steps only if its steps take this many times as long as the fastest's. Less may be noise."""
LATE_STEPS = 0.25
"""A step still fits before a slot if it ends this many of the fastest island's steps late."""
IDLE_STRIDES = 32
"""An island whose step outlasts a sync interval idles for up to this many step times between two steps."""


class Pace(NamedTuple):
    """An island's seconds per inner step, without waits, and its run progress. The least is the fastest."""

    step_s: float
    step: int


def stride(step_s: float, fastest_s: float) -> float:
    """Return the steps by which the run advances during one step of an island."""
    return step_s / fastest_s if step_s > SLOWER * fastest_s else 1.0
