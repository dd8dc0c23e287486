"""The present state of an island and of a run, from the age of their latest events.

An absent island is described in the form of a hub's `Watch`, so that the same rules judge it on every path.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import ACTIVE, FRESH_S, Fault, IslandReport, Run, Summary
from torchtitan_diloco.observe.summary.watch import Activity, Facts, Watch, judge
from torchtitan_diloco.store.events import ALL_REJECTED, NO_DATA, NOT_JOINED
from torchtitan_diloco.util.durations import usual_s

SILENT_S = 60.0
"""An island is silent after this long plus three logging intervals without an event."""
WARMUP_S = 1800.0
"""Replaces the three intervals while an island loads and compiles."""
RESTART_S = 600.0
"""A Slurm job that has not restarted its crashed island after this long is taken to have ended."""

_ACTIVITIES: dict[str, Activity] = {
    "unknown": "ended", "done": "ended", "failed": "ended", "out of data": "ended", "retired": "ended",
    "stopped": "stopped", "down": "crashed", "silent": "crashed",
}  # fmt: skip
"""By the state of an island that is not running."""
WHY_AWAY = (NOT_JOINED, NO_DATA, ALL_REJECTED)
"""The kinds of alert that say why an island has stopped. They last as long as its absence, and its job may requeue itself."""


def state_of(report: IslandReport) -> str:
    summary = report.summary
    if report.retired and summary.state != "done":
        return "retired"
    if NO_DATA in summary.alerts and summary.state in ("stopped", "failed"):
        return "out of data"
    if summary.state not in ACTIVE:
        return summary.state
    if report.alive is False:
        return "down"
    timeout_s = SILENT_S + report.delay_s + (3 * summary.interval_s or WARMUP_S)
    if report.quiet_s > timeout_s:
        return "silent"
    return "unmerged" if summary.state == "training" and unmerged_s(report) is not None else summary.state


def unmerged_s(report: IslandReport) -> float | None:
    """Return the island's training time without a merge, or None if neither it nor its hub has found a fault."""
    return report.unmerged_s if report.summary.unmerged_s is None else report.summary.unmerged_s


def has_speed(report: IslandReport) -> bool:
    """Whether the island's latest logged step describes its present speed."""
    return state_of(report) in ACTIVE and report.summary.state != "starting"


def tokens_per_s(report: IslandReport) -> float | None:
    summary = report.summary
    step_s = usual_s(summary.latest_step_s or [summary.step_s])
    return summary.step_tokens / step_s if step_s > 1e-9 and has_speed(report) else None


def running(run: Run) -> dict[int, Summary]:
    return {i: report.summary for i, report in run.islands.items() if state_of(report) in ACTIVE}


def advancing(run: Run) -> dict[int, Summary]:
    """Return the running islands that take part in the run. One that has yet to join knows only its old progress."""
    states = {i: state_of(report) for i, report in run.islands.items()}
    return {
        i: one
        for i, one in run.summaries().items()
        if states[i] == "training" or (states[i] in ("waiting", "healing") and one.interval_s)
    }


def job_ended_at(report: IslandReport) -> float | None:
    """Return when the Slurm job of an island that may resume ended, or None if it had none or may still have it."""
    summary = report.summary
    state = state_of(report)
    if summary.deadline is None or state not in ("stopped", "down", "silent"):
        return None
    # An island that the hub has merely lost may be training behind a broken link.
    has_exited = report.alive is False or any(
        fault.kind == "crash" and fault.recovery_s is None for fault in summary.faults[-1:]
    )
    if state == "stopped" or (state == "down" and has_exited and report.quiet_s > RESTART_S):
        return summary.totals.t
    if summary.totals.t + report.quiet_s > summary.deadline:
        return max(summary.totals.t, summary.deadline)
    return None


def is_finished(run: Run) -> bool:
    """Whether the run has reached its end. Islands that were queued at the time need not have."""
    summaries = run.summaries().values()
    if method_traits(run.method).standalone:
        return bool(summaries) and all(one.state == "done" for one in summaries)
    ends = [one.last_slot for one in summaries if one.state == "done"]
    # A finished run that was extended has later slots.
    return bool(ends) and not running(run) and all(one.last_slot <= max(ends) for one in summaries)


def current(run: Run) -> dict[int, Summary]:
    """Return the islands whose figures describe the model as it is now. Those of a queued island are out of date."""
    summaries = run.summaries()
    if method_traits(run.method).standalone:
        return summaries
    if found := {i: one for i, one in running(run).items() if i in summaries}:
        return found
    if is_finished(run):
        return {i: one for i, one in summaries.items() if one.state == "done"}
    newest = sorted(summaries, key=lambda i: (run.islands[i].retired, run.islands[i].quiet_s))[:1]
    return {i: summaries[i] for i in newest}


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
    """Prefer the watch of a running hub. A stored one no longer counts the island's silence."""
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
    activity = "starting" if state == "silent" and report.alive else _ACTIVITIES.get(state, "training")
    # The island may have lived for a logging interval after its last event.
    last_alive_t = summary.totals.t + summary.interval_s
    facts = Facts(
        activity,
        interval_s=summary.usual_interval_s(),
        walltime_left_s=None if summary.deadline is None else summary.deadline - last_alive_t,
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
