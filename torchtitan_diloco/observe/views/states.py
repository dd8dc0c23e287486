"""The present state of an island and of a run, from how long ago they were last heard of."""

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import ACTIVE, IslandReport, Run, Summary
from torchtitan_diloco.store.events import NO_DATA
from torchtitan_diloco.util.durations import usual_s

SILENT_S = 60.0
"""An island is silent after this long plus three logging intervals without an event."""
WARMUP_S = 1800.0
"""Replaces the three intervals while an island loads and compiles."""
RESTART_S = 600.0
"""A Slurm job that has not restarted its crashed island after this long is taken to have ended."""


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
    patience_s = SILENT_S + report.delay_s + (3 * summary.interval_s or WARMUP_S)
    if report.quiet_s > patience_s:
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
