"""Put the islands on one time axis, although their sites' clocks may disagree."""

from collections.abc import Mapping
from statistics import median

from torchtitan_diloco.observe.summary.model import Run, Summary

TOLERANCE_S = 2.0
"""Smaller differences are attributed to latency."""


def start_times(summaries: Mapping[int, Summary]) -> dict[int, float]:
    """Return the time of each island's first event, in seconds since the earliest.

    The participants of a slot finish it at about the same time. An island that shares no slot keeps its own clock.
    """
    starts: dict[int, float] = {}
    slots: dict[int, float] = {}
    pending = dict(summaries)
    while pending:
        island = max(pending, key=lambda i: not slots.keys().isdisjoint(pending[i].landmarks))
        summary = pending.pop(island)
        start = summary.origin or 0.0
        skew = median([start + t - slots[n] for n, t in summary.landmarks.items() if n in slots] or [0.0])
        starts[island] = start = start - skew if abs(skew) > TOLERANCE_S else start
        slots = {n: start + t for n, t in summary.landmarks.items()} | slots
    earliest = min(starts.values(), default=0.0)
    return {island: start - earliest for island, start in starts.items()}


def hub_zero(run: Run, starts: Mapping[int, float]) -> float:
    """Return the beginning of the time axis in epoch seconds on the hub's clock, given the ``start_times``.

    The ages of the reports place the present on the axis. A hub that stores no state is taken to share the islands' clock.
    """
    summaries = run.summaries()
    if run.hub_state is None:
        return min((one.origin or 0.0 for one in summaries.values()), default=0.0)
    now = max(
        (starts[i] + one.totals.t + run.islands[i].quiet_s for i, one in summaries.items()), default=0.0
    )
    return run.hub_state.at + run.hub_state.age_s - now
