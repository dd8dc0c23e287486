"""Loss curves of a whole run, against the tokens, time and traffic of all its islands."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import median, median_low
from typing import NamedTuple

import numpy as np

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.scores import mean_loss
from torchtitan_diloco.observe.summary.model import Run, Sample, Summary
from torchtitan_diloco.observe.views.tables import loss

CLOCK_TOLERANCE_S = 2.0
"""Smaller differences between clocks are attributed to latency."""

SPIKE_NOISE_FACTOR = 3
"""A spike exceeds its mean by this many times the curve's noise."""
SPIKE_SHARE = 0.05
"""It also exceeds it by this share of the mean."""

TRAINING_POINTS = 200


def start_times(summaries: Mapping[int, Summary]) -> dict[int, float]:
    """Return the time of each island's first event, in seconds since the earliest.

    The sites' clocks may disagree, but the participants of a slot finish it at about the same time. An island that shares
    no slot keeps its own clock.
    """
    starts: dict[int, float] = {}
    slots: dict[int, float] = {}
    pending = dict(summaries)
    while pending:
        island = max(pending, key=lambda i: not slots.keys().isdisjoint(pending[i].landmarks))
        summary = pending.pop(island)
        start = summary.origin or 0.0
        skew = median([start + t - slots[n] for n, t in summary.landmarks.items() if n in slots] or [0.0])
        if abs(skew) > CLOCK_TOLERANCE_S:
            start -= skew
        starts[island] = start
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


def stage_times(summaries: Mapping[int, Summary], starts: Mapping[int, float]) -> dict[int, float]:
    """Return when each stage began, by number, given the ``start_times``. An island that was queued learns of it later."""
    found: dict[int, float] = {}
    for island, summary in summaries.items():
        for number, t in summary.stage_times.items():
            found[number] = min(starts[island] + t, found.get(number, math.inf))
    return found


class Peak(NamedTuple):
    loss: float
    step: int
    island: int


class Span(NamedTuple):
    """Consecutive finite losses, of which the last was logged at ``t``. ``is_resumed`` means that a restart precedes them.

    A point of a long training curve is the ``mean`` of a span. That would hide a spike, so the span also has its ``peak``.
    """

    t: float
    first_step: int
    last_step: int
    total: float
    losses: int
    peak: Peak
    is_resumed: bool = False

    @property
    def mean(self) -> float:
        return self.total / self.losses

    def describe(self) -> str:
        """Return the lines that the pointer shows."""
        if self.losses == 1:
            return f"step {self.peak.step:,}<br>training loss {loss(self.mean)}"
        return (
            f"steps {self.first_step:,} to {self.last_step:,}<br>mean training loss {loss(self.mean)}<br>"
            f"highest {loss(self.peak.loss)} at step {self.peak.step:,}"
        )


def spans_of(island: int, summary: Summary, start: float) -> Iterator[Span]:
    """Yield the spans of an island whose first event is at time ``start``."""
    starts = 1
    peaks = summary.peaks_by_point()
    for index, (before, after) in enumerate(pairwise(summary.curve()), 1):
        total = after.loss_sum - before.loss_sum
        if (losses := after.losses - before.losses) > 0:
            # The reports that a hub has stored before 1.0 have no peaks.
            highest, step = peaks.get(index, (total / losses, after.step))
            first_step = min(before.step + 1, step)
            peak = Peak(highest, step, island)
            yield Span(start + after.t, first_step, after.step, total, losses, peak, after.starts > starts)
            starts = after.starts


def _joined_spans(spans: Sequence[Span]) -> Span:
    """Return one span for several, which are in the order of time."""
    return Span(
        spans[-1].t,
        min(span.first_step for span in spans),
        max(span.last_step for span in spans),
        sum(span.total for span in spans),
        sum(span.losses for span in spans),
        max(span.peak for span in spans),
    )


def spikes(spans: Sequence[Span], first_loss: float) -> list[int]:
    """Return the indices of the spans whose peaks stand out from the noise, and from the descent from ``first_loss``."""
    # The noise of short spans shows between them, and that of long ones within them.
    between = median_low([abs(after.mean - before.mean) for before, after in pairwise(spans)] or [0.0])
    within = median_low([span.peak.loss - span.mean for span in spans] or [0.0])
    noise = between + within
    found = []
    for index, span in enumerate(spans):
        level = max(span.mean, spans[index - 1].mean if index else first_loss)
        if span.peak.loss - level > max(SPIKE_NOISE_FACTOR * noise, SPIKE_SHARE * abs(level)):
            found.append(index)
    return found


def describe_held_out(step: int, value: float | None) -> str:
    return "" if value is None else f"step {step:,}<br>held-out loss {loss(value)}"


class Point(NamedTuple):
    """``loss`` is None if it was not finite."""

    wall_s: float
    tokens: int
    bytes_sent: int
    loss: float | None


class Progress:
    """The losses of one run.

    Attributes:
        curves: The "held-out" and the "training" loss.
        texts: For each point of those, what the pointer shows.
        spans: The losses behind each point of the training loss.
    """

    def __init__(self, run: Run) -> None:
        self.run = run
        self.summaries = run.summaries()
        self.starts = start_times(self.summaries)
        self.wall_s = max((self.starts[i] + one.totals.t for i, one in self.summaries.items()), default=0.0)
        self.spans = self._training()
        held_out = self._held_out()
        self.curves = {
            "held-out": [point for point, _ in held_out],
            "training": self._locate([(span.t, span.mean) for span in self.spans]),
        }
        self.texts = {
            "held-out": [describe_held_out(step, point.loss) for point, step in held_out],
            "training": [span.describe() + f"<br>on island {span.peak.island}" for span in self.spans],
        }

    def stages(self) -> dict[int, Point]:
        """Return where each stage began, by number."""
        times = stage_times(self.summaries, self.starts)
        return dict(zip(times, self.at(list(times.values())), strict=True))

    def at(self, times: Sequence[float]) -> list[Point]:
        """Return the islands' counters at these times."""
        return self._locate([(t, None) for t in times])

    def latest_training_loss(self) -> float | None:
        """Average the last logged losses of the islands that trained last. Return None if any is not finite."""
        logged_at = {
            island: self.starts[island] + last.t
            for island, summary in self.summaries.items()
            if (last := summary.history.last())
        }
        if not logged_at:
            return None
        newest = max(logged_at, key=logged_at.__getitem__)
        summary = self.summaries[newest]
        since = logged_at[newest] - 2 * max(summary.usual_interval_s(), summary.interval_s)
        is_standalone = method_traits(self.run.method).standalone
        return mean_loss(
            [self.summaries[i].loss for i, t in logged_at.items() if t >= since or is_standalone]
        )

    def _training(self) -> list[Span]:
        """Average the losses of all islands over consecutive intervals."""
        spans = sorted(span for i, one in self.summaries.items() for span in spans_of(i, one, self.starts[i]))
        if not spans:
            return []
        count = max(1, min(TRAINING_POINTS, len(spans) // len(self.summaries)))
        return [
            _joined_spans(spans[part[0] : part[-1] + 1]) for part in np.array_split(range(len(spans)), count)
        ]

    def _held_out(self) -> list[tuple[Point, int]]:
        """Average the islands' validations of the same step, and return each with its step."""
        traits = method_traits(self.run.method)
        # Where islands may set their own H, equal steps belong together only if they follow the same slot.
        same_steps = traits.gossip or traits.standalone or traits.hub_clock or traits.per_step
        groups: dict[tuple[int, int | None], dict[int, Sample]] = defaultdict(dict)
        for island, summary in self.summaries.items():
            for sample in summary.held_out.all():
                groups[sample.step, None if same_steps else sample.slot][island] = sample
        points = []
        for group in groups.values():
            times = [self.starts[island] + sample.t for island, sample in group.items()]
            losses = [sample.value for sample in group.values()]
            known_at = min(times) if len(set(losses) - {None}) == 1 else max(times)
            points.append((known_at, mean_loss(losses)))
        located = zip(self._locate(points, list(groups.values())), (step for step, _ in groups), strict=True)
        return sorted(located, key=lambda each: each[0].wall_s)

    def _locate(
        self, losses: list[tuple[float, float | None]], samples: Sequence[dict[int, Sample]] = ()
    ) -> list[Point]:
        """Sum the islands' counters at each loss: from its ``samples`` if possible, else interpolated by time."""
        times = np.array([t for t, _ in losses])
        tokens, sent = np.zeros((2, len(times)))
        for island, summary in self.summaries.items():
            curve = summary.curve()
            known = [self.starts[island] + totals.t for totals in curve]
            own_tokens = np.interp(times, known, [totals.tokens for totals in curve])
            own_sent = np.interp(times, known, [totals.bytes_sent for totals in curve])
            for index, group in enumerate(samples):
                if (sample := group.get(island)) and sample.tokens is not None:
                    own_tokens[index] = sample.tokens
                    own_sent[index] = sample.bytes_sent
            if method_traits(self.run.method).per_step:  # every step sends, but one event covers H steps
                ends = [curve[0], *(b for a, b in pairwise(curve) if b.bytes_sent > a.bytes_sent)]
                own_sent = np.interp(own_tokens, [e.tokens for e in ends], [e.bytes_sent for e in ends])
            tokens += own_tokens
            sent += own_sent
        return [
            Point(t, round(n), round(b), loss) for (t, loss), n, b in zip(losses, tokens, sent, strict=True)
        ]
