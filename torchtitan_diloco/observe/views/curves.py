"""Loss curves of a whole run, against the tokens, time and traffic of all its islands."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

import numpy as np

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import Run, Sample
from torchtitan_diloco.observe.views.clocks import start_times
from torchtitan_diloco.observe.views.loss_spans import Span, describe_held_out, joined, spans_of

TRAINING_POINTS = 200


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
        self.run, self.summaries = run, run.summaries()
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
        losses = [self.summaries[i].loss for i, t in logged_at.items() if t >= since or is_standalone]
        finite = [loss for loss in losses if loss is not None]
        return fmean(finite) if finite == losses else None

    def _training(self) -> list[Span]:
        """Average the losses of all islands over consecutive intervals."""
        spans = sorted(span for i, one in self.summaries.items() for span in spans_of(i, one, self.starts[i]))
        if not spans:
            return []
        count = max(1, min(TRAINING_POINTS, len(spans) // len(self.summaries)))
        return [joined(spans[part[0] : part[-1] + 1]) for part in np.array_split(range(len(spans)), count)]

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
            losses = [sample.value for sample in group.values() if sample.value is not None]
            known_at = min(times) if len(set(losses)) == 1 else max(times)
            points.append((known_at, fmean(losses) if len(losses) == len(group) else None))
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
                    own_tokens[index], own_sent[index] = sample.tokens, sample.bytes_sent
            if method_traits(self.run.method).per_step:  # every step sends, but one event covers H steps
                ends = [curve[0], *(b for a, b in pairwise(curve) if b.bytes_sent > a.bytes_sent)]
                own_sent = np.interp(own_tokens, [e.tokens for e in ends], [e.bytes_sent for e in ends])
            tokens += own_tokens
            sent += own_sent
        return [
            Point(t, round(n), round(b), loss) for (t, loss), n, b in zip(losses, tokens, sent, strict=True)
        ]
