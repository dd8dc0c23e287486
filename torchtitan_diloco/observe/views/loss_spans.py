"""Training losses for the charts. A point of a long curve is a mean over many steps, which would hide a spike."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

from torchtitan_diloco.observe.summary.model import Summary
from torchtitan_diloco.observe.views.tables import loss

NOISE_FACTOR, LEAST_SHARE = 3, 0.05
"""A spike exceeds its mean by this many times the curve's noise, and by this share of the mean."""


class Peak(NamedTuple):
    loss: float
    step: int
    island: int


class Span(NamedTuple):
    """Consecutive finite losses, of which the last was logged at ``t``. ``is_resumed`` means that a restart precedes them."""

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


def joined(spans: Sequence[Span]) -> Span:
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
        if span.peak.loss - level > max(NOISE_FACTOR * noise, LEAST_SHARE * abs(level)):
            found.append(index)
    return found


def describe_held_out(step: int, value: float | None) -> str:
    return "" if value is None else f"step {step:,}<br>held-out loss {loss(value)}"
