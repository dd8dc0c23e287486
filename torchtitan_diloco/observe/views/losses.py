"""A run's losses: checks for a diverged or rising loss, and the latest held-out losses by island.

Each ``diverged_*`` and ``rising_*`` check returns a description, or "" if all is well.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from statistics import fmean, median

from msgspec.structs import replace

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import LATEST, IslandReport, Run, Sample, Summary
from torchtitan_diloco.observe.views.sources import SHOWN_SOURCES
from torchtitan_diloco.observe.views.states import current, is_finished
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, loss, printable

DIVERGED_FACTOR = 1.5
DIVERGED_NATS = 1.5
"""A training loss has diverged above `DIVERGED_FACTOR` times its best level, plus this much."""
LEVEL = 8
"""Logged losses whose mean counts as a level."""
UNTRAINED = 4.0
"""Least level that a single first loss can set, because one batch of a pretrained model can be very easy."""
JUMP = (0.08, 0.2, 8.0)
"""One held-out loss has risen if by more than this share of the best loss, this many nats and this multiple of the noise."""
DRIFT = (0.03, 0.05, 5.0)
"""The same for ``LATEST`` consecutive ones."""
NOISE_SAMPLES = 16
FINAL_NATS = 0.5
"""A finished model has diverged if its held-out loss is this far above its best."""
LEARNED_NATS = 1.0
"""After an explosion, a finished model must be this far below its untrained loss. A dead one ends at ln(vocabulary)."""
OVERFIT_LEVEL = 0.8
"""The training loss of a model that overfits is below this multiple of its best held-out loss."""
OVERFIT_FALL = 0.25
"""Since that best loss, the training loss has also fallen by this share of the held-out loss's rise."""

_LOSS_COLUMN = Column("held_out_loss", "held-out loss", loss)


def diverged_training(summary: Summary) -> str:
    if not summary.latest_losses:
        return ""
    levels = _levels(summary, since=summary.mixed_since)  # another mixture has another loss
    level = min([max(summary.first_loss or math.inf, UNTRAINED), *levels])
    lowest = min(map(_value, summary.latest_losses))
    if math.isfinite(lowest) and lowest <= DIVERGED_FACTOR * level + DIVERGED_NATS:
        return ""
    best = min([summary.first_loss or math.inf, *levels])
    return _diverged("training", summary.latest_losses[-1], summary.totals.step, best)


def diverged_held_out(reports: Sequence[IslandReport]) -> str:
    """``reports`` are those of the islands that validate one model."""
    summaries = [report.summary for report in reports]
    has_ended = any(one.state == "done" for one in summaries)
    accounts = [one.account for one in summaries if one.account]
    has_merged = any(each.merged for each in accounts)
    if has_ended and not has_merged and any("rejected" in each.lost for each in accounts):
        return (
            "the training has diverged: the guard has rejected the islands' progress, and nothing was merged"
        )
    samples = _held_out(reports)
    if not samples or _overfits(reports, samples):
        return ""
    values = [_value(one.value) for one in samples]
    last = samples[-1]
    best = min(values)
    limit = DIVERGED_FACTOR * best + DIVERGED_NATS
    if untrained := [one.first_loss for one in summaries if one.first_step == 1 and one.first_loss]:
        # Early in a run, the best loss is still close to that of the initial weights.
        limit = min(limit, max(*untrained, values[0], UNTRAINED) + DIVERGED_NATS)
    # A diverged loss fluctuates around the limit, so it has recovered only when it is near its best again.
    since_healthy = takewhile(lambda value: value > best + DIVERGED_NATS, reversed(values))
    has_risen = has_ended and values[-1] > best + FINAL_NATS
    if last.value is None or has_risen or any(value > limit for value in since_healthy):
        return _diverged("held-out", last.value, last.step, best)
    first = min(untrained, default=0.0)
    if has_ended and first > UNTRAINED and last.value > first - LEARNED_NATS:
        peak = max(*values, min(max(_levels(one), default=0.0) for one in summaries))
        if peak > DIVERGED_FACTOR * first + DIVERGED_NATS:
            return (
                f"the held-out loss has diverged: after a spike, it ends at {last.value:.3f}, about the loss of the "
                "untrained model"
            )
    return ""


def rising_held_out(reports: Sequence[IslandReport]) -> str:
    samples = [one for one in _held_out(reports) if one.value is not None]
    if not samples:
        return ""
    values = [_value(one.value) for one in samples]
    best = min(values)
    at = values.index(best)
    noise = _noise(values[: at + 1][-NOISE_SAMPLES:])

    def exceeds(value: float, share: float, nats: float, sigmas: float) -> bool:
        return value - best > max(share * best, nats, sigmas * noise)

    if not (exceeds(values[-1], *JUMP) or exceeds(min(values[-LATEST:]), *DRIFT)):
        return ""
    cause = "; the training loss has fallen, so the model overfits: shorten the run or add data"
    return (
        f"the held-out loss has risen from {best:.3f} at step {samples[at].step:,} to "
        f"{values[-1]:.3f} at step {samples[-1].step:,}{cause * _overfits(reports, samples)}"
    )


def _diverged(name: str, value: float | None, step: int, best: float) -> str:
    now = "not finite" if value is None else f"{value:.3f}"
    before = f", up from {best:.3f}" if math.isfinite(best) else ""
    return f"the {name} loss has diverged: it is {now} at step {step:,}{before}"


def _value(logged: float | None) -> float:
    return math.inf if logged is None else logged


def _levels(summary: Summary, since: int = 0, until: float = math.inf) -> list[float]:
    """Return the mean training loss of consecutive stretches of at least ``LEVEL`` logged steps."""
    points = [point for point in summary.curve() if since - 1 <= point.step <= until]
    edges = points[:1]
    for point in points[1:]:
        if point.losses - edges[-1].losses >= LEVEL:
            edges.append(point)
    return [(b.loss_sum - a.loss_sum) / (b.losses - a.losses) for a, b in pairwise(edges)]


def _held_out(reports: Sequence[IslandReport]) -> list[Sample]:
    """Return the validations of all islands on the latest data, oldest first, and each state of the model once."""
    found = []
    for report in reports:
        summary = report.summary
        now = summary.totals.t + report.quiet_s
        # The curve is thinned, but the latest validations are complete.
        by_step = {one.step: one for one in (*summary.held_out.all(), *summary.latest_held_out)}
        found += [
            (one.t - now, one, summary) for one in by_step.values() if one.step >= summary.validated_since
        ]
    if not found:
        return []
    found.sort(key=lambda entry: (entry[0], entry[1].step))
    _, last, latest = found[-1]
    samples: dict[tuple[int, int | None], Sample] = {}
    for _, one, summary in found:
        # A queued island may know later slots of a history that the run has left.
        is_past = one.step <= last.step if one.slot is None or last.slot is None else one.slot <= last.slot
        if summary is latest or (is_past and _basis(summary) == _basis(latest)):
            samples.pop((one.step, one.slot), None)
            # The model may forget what it no longer trains on, so the alerts go by the current mixture.
            mixed = summary.mixed_losses.get(one.step, summary.losses_as_trained.get(one.step, one.value))
            samples[one.step, one.slot] = replace(one, value=mixed)
    return list(samples.values())


def _basis(summary: Summary) -> object:
    """Return what two islands must share for their held-out losses to be comparable. Their sources' names may differ."""
    return summary.validated_on, sorted(summary.mixture.get(name, 0.0) for name in summary.held_out_sources)


def _overfits(reports: Sequence[IslandReport], samples: Sequence[Sample]) -> bool:
    """Return whether the training loss has fallen while the held-out loss rose. In a divergence, both rise."""
    best = min(samples, key=lambda one: _value(one.value))
    if best.step <= 1 and _value(best.value) > UNTRAINED:
        return False  # the global model has learned nothing, whatever the islands learn between syncs
    rise = _value(samples[-1].value) - _value(best.value)
    summary = min(reports, key=lambda report: (not report.summary.latest_losses, report.quiet_s)).summary
    now = fmean(map(_value, summary.latest_losses or [None]))
    then = [summary.first_loss or 0.0, *_levels(summary, until=best.step)][-1]
    return now < OVERFIT_LEVEL * _value(best.value) and then - now > OVERFIT_FALL * rise


def _noise(values: Sequence[float]) -> float:
    """Estimate the standard deviation around a smooth curve, from the median of its second differences."""
    bends = [abs(a - 2 * b + c) for a, b, c in zip(values, values[1:], values[2:], strict=False)]
    return median(bends) / (0.6745 * math.sqrt(6)) if len(bends) >= 4 else 0.0


def held_out_island_table(status: Row) -> Table:
    """Return the latest validation of each island, with a column for each source if those are few."""
    islands = [row for row in status["islands"] if row.get("held_out_step") is not None]
    names = dict.fromkeys(name for row in islands for name in row["held_out_sources"])
    if len(names) > SHOWN_SOURCES:
        names = {}
    return Table(
        "Held-out loss",
        [
            Column("id", "island", count),
            Column("held_out_step", "validated at", count),
            _LOSS_COLUMN,
            *(Column(f"source {name}", printable(name), loss) for name in names),
        ],
        [row | {f"source {name}": row["held_out_sources"].get(name) for name in names} for row in islands],
    )


def held_out_before(run: Run, step: int, slot: int) -> Sample | None:
    """Return the latest validation up to ``step`` of a model that has none of the slots from ``slot`` on."""
    samples = [
        sample
        for summary in run.summaries().values()
        for sample in (*summary.held_out.all(), *summary.latest_held_out)
        # An island with a sync interval of its own counts other steps than the run.
        if sample.step <= step and (sample.slot is None or sample.slot < slot)
    ]
    return max(samples, key=lambda one: one.step, default=None)


def lacks_final_validation(run: Run) -> bool:
    """Whether a finished run has held-out losses, but none of a model that it ended with."""
    if not is_finished(run) or not any(one.held_out.last() for one in run.summaries().values()):
        return False
    validated = [one.is_validated() for one in current(run).values()]
    return not (all(validated) if method_traits(run.method).standalone else any(validated))


def different_samples(run: Run) -> Iterator[str]:
    """Yield a warning if the islands' latest validations scored different sequences."""
    samples = {island: one.validated_on for island, one in run.summaries().items() if one.validated_on}
    if len(set(samples.values())) > 1:
        listed = ", ".join(f"island {island}: {tokens:,} tokens" for island, (tokens, _) in samples.items())
        yield (
            f"the islands validated on different samples ({listed}), so their held-out losses are not comparable; "
            "give them the same data and validation.sequences"
        )
