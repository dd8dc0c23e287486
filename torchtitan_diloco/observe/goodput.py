"""Compute the cost of faults from the islands' events.

Goodput: tokens in committed slots over the tokens that the islands could have trained in the same wall time, each at its own
median inner step. Steps that a result overwrites count as lost, so that all methods and overlaps are comparable.
"""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.reading import Event

STOPS = ("kill", "freeze", "walltime", "disk_full", "nan", "cut")
"""Faults that may pause an island. A disconnected island trains until it needs its peers."""
ENDS = ("kill", "walltime")
"""Faults that end the affected incarnation."""
HARMLESS_TO_OTHERS = ("kill", "freeze", "cut", "meeting")
"""Faults that the other islands are to notice within the heartbeat window."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """An injected fault. Times are epoch seconds; ``island`` is None for the hub or Lighthouse."""

    t: float
    kind: str
    island: int | None
    until: float

    @property
    def stops(self) -> bool:
        """Whether the fault may pause its island."""
        return self.kind in STOPS


@dataclass(frozen=True, slots=True)
class Pace:
    """Median duration and token count of an island's inner step without faults."""

    step_s: float
    tokens: int


@dataclass(slots=True)
class Goodput:
    """Goodput statistics of a run.

    Attributes:
        goodput: Committed tokens as a fraction of those that the islands could have trained.
        expected: The upper bound of the goodput: 1 minus the overwritten steps and the direct cost of faults, which is the
            time until the next inner step and the discarded steps.
        undone_s: Seconds of inner steps discarded by heals after faults.
        stall_s: Island-seconds spent waiting for exchanges, including during faults.
        downtime_s: Island-seconds by fault kind.
        gap_s: Longest pause between inner steps of unaffected islands, by fault kind.
        problems: Digest mismatches and non-finite losses.
    """

    wall_s: float
    committed: int
    possible: int
    goodput: float
    expected: float
    undone_s: float
    stall_s: float = 0.0
    downtime_s: dict[str, float] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    gap_s: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def pace_of(events: Sequence[Event]) -> Pace:
    """Measure an island's step time. Raises ValueError if there is no inner step."""
    inner = _steps(events)
    if not inner:
        raise ValueError("an island has made no inner step")
    return Pace(statistics.median(float(e["seconds"]) for e in inner), int(inner[-1]["tokens"]))


def measure(
    events: Mapping[int, Sequence[Event]],
    faults: Sequence[InjectedFault],
    began: float,
    ended: float,
    fragments: int,
    sync_every: Mapping[int, int],
    overlap: int = 0,
) -> Goodput:
    """Compute goodput between ``began`` and ``ended`` (epoch seconds).

    Args:
        events: Each island's events in order, with an `inner` event for every step.
        sync_every: Each island's inner steps per window.
        overlap: Steps per window that a result overwrites, which belong to no slot. It is 0 if they are rebased.

    Raises:
        ValueError: An island has no inner step.
    """
    paces = {island: pace_of(own) for island, own in events.items()}
    wall_s = ended - began
    possible = 0
    for island, pace in paces.items():
        windows = math.floor(wall_s / pace.step_s / sync_every[island] * fragments)
        possible += windows * sync_every[island] * pace.tokens
    # Every token counts once in each of the fragments.
    possible //= fragments
    slots = {
        # With gossip, each island reports only its own tokens.
        (e["round"], island if method_traits(e.get("method", "")).gossip else None): int(e["tokens"])
        for island, own in events.items()
        for e in own
        if e["event"] == "round" and e["committed"] and began < e["t"] <= ended
    }
    committed = sum(slots.values()) // fragments
    held = {island: 1 - overlap / every for island, every in sync_every.items()}
    downtime: dict[str, float] = defaultdict(float)
    lost_tokens = undone_s = 0.0
    for fault in faults:
        if fault.island is None or not fault.stops:
            continue
        seconds = _downtime(events[fault.island], fault, began, ended, paces[fault.island].step_s)
        downtime[fault.kind] += seconds
        lost_tokens += seconds / paces[fault.island].step_s * paces[fault.island].tokens * held[fault.island]
    for island, pace in paces.items():
        stopped = [f.t for f in faults if f.island == island and f.stops]
        steps = _undone(events, island, stopped, ended, fragments, sync_every[island], overlap)
        undone_s += steps * pace.step_s
        lost_tokens += steps * pace.tokens
    trainable = {island: wall_s / pace.step_s * pace.tokens for island, pace in paces.items()}
    attainable = sum(tokens * held[island] for island, tokens in trainable.items()) - lost_tokens
    counts: dict[str, int] = defaultdict(int)
    for fault in faults:
        counts[fault.kind] += 1
    return Goodput(
        wall_s,
        committed,
        possible,
        committed / possible if possible else 0.0,
        attainable / sum(trainable.values()),
        undone_s,
        sum(
            float(e["stall_s"] or 0.0)
            for own in events.values()
            for e in own
            if e["event"] == "round" and began < e["t"] <= ended
        ),
        dict(downtime),
        dict(counts),
        _gaps(events, faults),
        [*different_digests(events), *_bad_losses(events, faults)],
    )


def _steps(events: Sequence[Event]) -> list[Event]:
    return [event for event in events if event["event"] == "inner"]


def _downtime(
    events: Sequence[Event], fault: InjectedFault, began: float, ended: float, step_s: float
) -> float:
    """Sum the pauses that begin before the fault ends, less one step each, between ``began`` and ``ended``.

    A fault that ends the incarnation lasts until the next incarnation's first step.
    """
    steps = [e for e in _steps(events) if e["t"] <= ended]
    before = {e["incarnation"] for e in events if e["t"] <= fault.t}
    over = min(fault.until, ended)
    if fault.kind in ENDS:
        over = next((float(e["t"]) for e in steps if e["incarnation"] not in before), ended)
    times = [float(e["t"]) for e in steps] + [ended]
    seconds = 0.0
    for earlier, later in itertools.pairwise([began, *(t for t in times if t > began)]):
        if later > fault.t and earlier < over:
            seconds += max(0.0, later - max(earlier, fault.t) - step_s)
    return seconds


def _undone(
    events: Mapping[int, Sequence[Event]],
    island: int,
    stopped: Sequence[float],
    ended: float,
    fragments: int,
    sync_every: int,
    overlap: int,
) -> float:
    """Count the inner steps discarded by a heal, or repeated from a checkpoint, after a fault.

    ``stopped`` holds the fault times. All islands' events are used, because the island may have died after sending a delta.
    """
    sent: dict[int, list[int]] = {fragment: [0] for fragment in range(fragments)}  # after which steps
    for event in (e for own in events.values() for e in own if e["event"] == "round" and e["committed"]):
        if method_traits(event.get("method", "")).per_step:  # every step is a slot
            return 0.0
        if island in event.get("participants", ()):
            sent[event["round"] % fragments].append(-(-(event["round"] + 1) * sync_every // fragments))
    undone, steps, since = 0.0, list[int](), 0.0
    for event in events[island]:
        after_fault = any(since < t <= event["t"] <= ended for t in stopped)
        if event["event"] == "inner":
            if again := sum(step >= event["step"] for step in steps):
                undone += again * after_fault
                steps, since = steps[:-again], event["t"]
            steps.append(event["step"])
        elif event["event"] == "heal":
            if steps and after_fault:
                for own in sent.values():
                    last = max(step for step in own if step <= steps[-1])
                    undone += sum(step > last + overlap for step in steps) / fragments
            steps, since = [], event["t"]
    return undone


def _gaps(events: Mapping[int, Sequence[Event]], faults: Sequence[InjectedFault]) -> dict[str, float]:
    longest: dict[str, float] = {}
    for island, own in events.items():
        steps = [float(e["t"]) for e in _steps(own)]
        mine = [(f.t, _back(own, f)) for f in faults if f.island == island]
        for fault in faults:
            if fault.kind not in HARMLESS_TO_OTHERS or fault.island == island:
                continue
            for earlier, later in itertools.pairwise(steps):
                harmed = any(earlier < until and later > since for since, until in mine)
                if later >= fault.t and earlier <= fault.until and not harmed:
                    longest[fault.kind] = max(longest.get(fault.kind, 0.0), later - earlier)
    return longest


def _back(events: Sequence[Event], fault: InjectedFault) -> float:
    """Return the time of the island's first inner step after the fault."""
    after = [float(e["t"]) for e in _steps(events) if e["t"] > fault.until]
    return after[0] if after else math.inf


def different_digests(events: Mapping[int, Sequence[Event]]) -> list[str]:
    """Versions of a fragment for which islands have written several digests."""
    found: dict[tuple[int, int], set[str]] = defaultdict(set)
    for own in events.values():
        for event in own:
            if event["event"] == "round" and event["committed"]:
                found[event["fragment"], event["version"]].add(event["digest"])
    return [
        f"fragment {fragment}, version {version}: {len(digests)} digests"
        for (fragment, version), digests in sorted(found.items())
        if len(digests) > 1
    ]


def _bad_losses(events: Mapping[int, Sequence[Event]], faults: Sequence[InjectedFault]) -> list[str]:
    """Report non-finite losses, except on islands with an injected NaN."""
    planted = {fault.island for fault in faults if fault.kind == "nan"}
    problems = []
    for island, own in events.items():
        bad = [e["step"] for e in _steps(own) if not _is_number(e.get("loss"))]
        if bad and island not in planted:
            problems.append(f"island {island}: {len(bad)} losses are not finite, the first at step {bad[0]}")
    return problems


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
