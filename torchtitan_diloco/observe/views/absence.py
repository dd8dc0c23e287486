"""Put what is known about an island into the form of a hub's ``Watch``, so that the same rules judge it on every path."""

from collections.abc import Iterator

from msgspec.structs import replace

from torchtitan_diloco.observe.summary.model import FRESH_S, Fault, Run
from torchtitan_diloco.observe.summary.watch import Activity, Facts, Watch, judge
from torchtitan_diloco.observe.views.states import running, state_of
from torchtitan_diloco.store.events import ALL_REJECTED, NO_DATA, NOT_JOINED

ACTIVITIES: dict[str, Activity] = {
    "unknown": "ended", "done": "ended", "failed": "ended", "out of data": "ended", "retired": "ended",
    "stopped": "stopped", "down": "crashed", "silent": "crashed",
}  # fmt: skip
"""By the state of an island that is not running."""
WHY_AWAY = (NOT_JOINED, NO_DATA, ALL_REJECTED)
"""The kinds of alert that say why an island has stopped. They last as long as its absence, and its job may requeue itself."""


def judge_island(run: Run, island: int) -> dict[str, str]:
    """Return the alerts about an island's absence or its unmerged work, as messages by kind."""
    report = run.islands[island]
    limits = run.hub_state or report
    watch = _watch(run, island)
    if any(kind in report.summary.alerts for kind in WHY_AWAY):
        watch = replace(watch, facts=replace(watch.facts, gave_up=True))
    return judge(
        watch, limits.queue_s, limits.startup_s, has_hub=run.hub is not None, is_run_idle=not running(run)
    )


def has_died(run: Run, island: int) -> bool:
    """Whether the island has ended without a clean stop, and has not started since."""
    watch = _watch_from_report(run, island)
    report = run.islands[island]
    is_old_copy = report.quiet_s - watch.silent_s > watch.limit_s  # it was merged long after its last event
    may_be_busy = state_of(report) == "silent" and watch.silent_s < watch.limit_s
    return watch.facts.activity == "crashed" and not (is_old_copy or may_be_busy)


def faults_of(run: Run, island: int) -> list[Fault]:
    """Return the island's latest faults. A kill writes no event, so its summary lacks one from which it has not returned."""
    summary = run.islands[island].summary
    is_listed = any(fault.kind == "crash" and fault.recovery_s is None for fault in summary.faults[-1:])
    if is_listed or not has_died(run, island):
        return summary.faults
    reason = "it ended without a clean stop, and has not returned"
    return [*summary.faults, Fault(summary.totals.t, summary.totals.step, "crash", reason)]


def _watch(run: Run, island: int) -> Watch:
    """Prefer the account of a running hub. A stored one no longer counts the island's silence."""
    state = state_of(run.islands[island])
    stored = run.watch_of(island)
    is_live = run.hub_state is not None and run.hub_state.age_s <= FRESH_S
    if stored is None:
        return _watch_from_report(run, island)
    if state == "out of data" or not (is_live or state == "unknown"):
        own = _watch_from_report(run, island)
        return replace(stored, facts=own.facts, silent_s=own.silent_s, stalled_s=own.stalled_s)
    if state == "down" and stored.facts.activity != "ended":  # the hub has dropped it since its last report
        return replace(stored, facts=replace(stored.facts, activity="crashed"))
    return stored


def _watch_from_report(run: Run, island: int) -> Watch:
    report = run.islands[island]
    summary = report.summary
    state = state_of(report)
    # A job that holds the island's lease is there, but may hang.
    activity = "starting" if state == "silent" and report.alive else ACTIVITIES.get(state, "training")
    # The island may have lived for a logging interval after its last event.
    heard_t = summary.totals.t + summary.interval_s
    facts = Facts(
        activity,
        interval_s=summary.usual_interval_s(),
        walltime_left_s=None if summary.deadline is None else summary.deadline - heard_t,
        jobs_left=summary.jobs_left,
        gave_up=state == "stopped" and summary.unmerged_s is not None,
        is_paused=summary.is_chain_stopped or _was_stopped_by_hand(run, island),
    )
    silent_s = 0.0
    if activity in ("stopped", "crashed"):
        silent_s = min([report.queued_s or report.quiet_s, *_ages_of_merges(run, island)])
    return Watch(
        0.0,
        facts,
        silent_s,
        unmerged_s=summary.unmerged_s or 0.0,
        stalled_s=report.quiet_s if activity == "starting" else 0.0,
        is_unmerged=summary.unmerged_s is not None,
    )


def _was_stopped_by_hand(run: Run, island: int) -> bool:
    """Outside Slurm no job is expected, so a signal has paused the run if no other island goes on."""
    summary = run.islands[island].summary
    was_signalled = summary.state == "stopped" and any(fault.is_planned for fault in summary.faults[-1:])
    return was_signalled and summary.deadline is None and summary.jobs_left is None and not running(run)


def _ages_of_merges(run: Run, island: int) -> Iterator[float]:
    """Yield how long ago the others last merged the island's work. Its own folder may be an older copy."""
    for other, summary in run.summaries().items():
        is_included = any(island in merge.participants for merge in summary.merges[-1:])
        if other != island and is_included and summary.merge_t is not None:
            yield summary.totals.t + run.islands[other].quiet_s - summary.merge_t
