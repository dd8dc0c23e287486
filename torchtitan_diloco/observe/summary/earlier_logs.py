"""Join the summaries of an island's event logs. An island begins a new log when it has lost its folder."""

from collections.abc import Sequence
from copy import deepcopy
from functools import reduce
from typing import TypeVar

from msgspec.structs import replace

from torchtitan_diloco.observe.figures import TokenCounts, total
from torchtitan_diloco.observe.summary.builder import outage_cause
from torchtitan_diloco.observe.summary.model import LATEST, POINTS, Sample, Summary, Totals
from torchtitan_diloco.observe.summary.rollbacks import rolled_back
from torchtitan_diloco.observe.summary.series import Series, Timeline

MOST_LOGS = 4
"""The earlier logs that are kept apart. A late report from one of them, or its return from a backup, counts only once."""

T = TypeVar("T")


def earlier_logs(logs: Sequence[Summary], origin: float | None) -> list[Summary]:
    """Return what to keep of an island's ``logs`` when the one that began at ``origin`` is its current one."""
    kept = [log for log in logs if log.origin not in (None, origin)]
    if len(kept) > MOST_LOGS:
        return [joined(kept[:2]), *kept[2:]]
    return kept


def joined(logs: Sequence[Summary]) -> Summary:
    """Return the last summary, with the counts, curves and faults of the earlier ones before its own."""
    return reduce(_continued, logs)


def _continued(past: Summary, now: Summary) -> Summary:
    followed = max(past.rollbacks, default=0)
    if missed := [step for generation, step in now.rollbacks.items() if generation > followed]:
        past = rolled_back(0, past, min(missed))
    assert past.origin is not None
    origin = past.origin + past.totals.t if now.origin is None else now.origin
    # The current log keeps its times, even if the site's clock has been set back.
    offset_s = max(origin - past.origin, past.totals.t)
    before = replace(past.totals, t=offset_s)
    carried = _carried_account(past, now)
    unconfirmed = past.unconfirmed_tokens + (past.account.pending if carried and past.account else 0)

    def later(t: float | None) -> float | None:
        return None if t is None else t + offset_s

    def samples(old: Series[Sample], new: Series[Sample]) -> Series[Sample]:
        return _series([*old.all(), *(_sample_after(before, each) for each in new.all())])

    # The new log's first event ends the interruption that the old one ends with.
    faults = [replace(each, recovery_s=each.recovery_s or offset_s - each.t) for each in past.faults]
    faults += [replace(each, t=each.t + offset_s) for each in now.faults]
    history = [*past.curve()[1:], *(_totals_after(before, each) for each in now.history.all())]
    held_out = [*past.latest_held_out, *(_sample_after(before, each) for each in now.latest_held_out)]
    has_other_data = now.validated_on not in (None, past.validated_on)
    validated_since = past.totals.step + 1 if has_other_data else past.validated_since
    return replace(
        now,
        origin=origin - offset_s,
        log_origin=now.origin,
        unconfirmed_tokens=unconfirmed,
        totals=_totals_after(before, now.totals),
        history=_series(history),
        peaks=past.peaks + now.peaks,
        held_out=samples(past.held_out, now.held_out),
        latest_held_out=held_out[-LATEST:],
        validated_since=now.validated_since or validated_since,
        delta_norms=samples(past.delta_norms, now.delta_norms),
        outliers=samples(past.outliers, now.outliers),
        consensus={
            name: samples(past.consensus.get(name, Series()), now.consensus.get(name, Series()))
            for name in past.consensus | now.consensus
        },
        timeline=_timeline(past, now, offset_s),
        faults=faults[-POINTS:],
        fault_count=past.fault_count + now.fault_count,
        contributions=_contributions(past, now),
        landmarks=past.landmarks | {slot: t + offset_s for slot, t in now.landmarks.items()},
        rollbacks=past.rollbacks | now.rollbacks,
        rollback_times={key: t + offset_s for key, t in now.rollback_times.items()} | past.rollback_times,
        deadline=later(now.deadline),
        checkpoint_t=later(now.checkpoint_t),
        merge_t=later(now.merge_t),
        resumed_t=later(now.resumed_t),
        repeated_s=past.repeated_s + now.repeated_s,
        node_s=past.node_s + now.node_s,
        trained_node_s=past.trained_node_s + now.trained_node_s,
        repeated_tokens=past.repeated_tokens + now.repeated_tokens,
        failed_slots=past.failed_slots + now.failed_slots,
        skipped_steps=past.skipped_steps + now.skipped_steps,
        account=_account_after(carried, now.account) if now.account else carried,
        earlier_accounts=[_account_after(carried, each) for each in now.earlier_accounts],
    )


def _contributions(past: Summary, now: Summary) -> dict[int, dict[int, tuple[int, int]]]:
    """The lost log may be the only one that has seen the last deltas of a queued island merged."""
    found = deepcopy(past.contributions)
    for island, fragments in now.contributions.items():
        for fragment, (before, last) in fragments.items():
            earlier = found.setdefault(island, {}).get(fragment, ())
            found[island][fragment] = max([before, *(slot for slot in earlier if slot < last)]), last
    return found


def _carried_account(past: Summary, now: Summary) -> TokenCounts | None:
    """Return the counts that the new log lacks. An island that has lost only its log continues its own account."""
    if past.account is None:
        return None
    inherited = now.account.trained - now.totals.tokens - now.repeated_tokens if now.account else 0
    if now.account and inherited > past.account.trained / 2 and now.account.merged >= past.account.merged:
        return None
    # The unmerged work was in the lost checkpoints.
    return total([past.account, TokenCounts(lost={"purge": past.account.pending})])


def _account_after(carried: TokenCounts | None, own: TokenCounts) -> TokenCounts:
    return replace(total([carried, own]), sent=own.sent) if carried else own


def _totals_after(before: Totals, own: Totals) -> Totals:
    sums = {name: getattr(before, name) + getattr(own, name) for name in Totals.__struct_fields__}
    return replace(Totals(**sums), step=own.step or before.step)  # an island has no step until it has joined


def _sample_after(before: Totals, own: Sample) -> Sample:
    tokens = None if own.tokens is None else before.tokens + own.tokens
    return replace(own, t=before.t + own.t, tokens=tokens, bytes_sent=before.bytes_sent + own.bytes_sent)


def _series(items: Sequence[T]) -> Series[T]:
    series: Series[T] = Series()
    for item in items:
        series.add(item, 4 * POINTS)
    return series


def _timeline(past: Summary, now: Summary, offset_s: float) -> Timeline:
    timeline = deepcopy(past.timeline)
    timeline.add(outage_cause(past.state), past.totals.t, offset_s)
    for begin, _, lost in deepcopy(now.timeline).buckets(now.totals.t):
        for cause, seconds in lost.items():
            timeline.add(cause, offset_s + begin, offset_s + begin + seconds)
    return timeline
