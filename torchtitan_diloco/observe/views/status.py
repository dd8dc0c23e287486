"""The current figures of each island."""

from copy import deepcopy
from typing import Any

from torchtitan_diloco.observe.summary.builder import outage_cause
from torchtitan_diloco.observe.summary.model import ACTIVE, RECENT, IslandReport, Run
from torchtitan_diloco.observe.summary.series import Timeline
from torchtitan_diloco.observe.views import budget, held_out, tokens
from torchtitan_diloco.observe.views.alerts import alerts_of, find_alerts
from torchtitan_diloco.observe.views.completion import has_ended
from torchtitan_diloco.observe.views.node_hours import node_fields
from torchtitan_diloco.observe.views.shares import RecentMerges
from torchtitan_diloco.observe.views.states import (
    has_speed,
    job_ended_at,
    running,
    state_of,
    tokens_per_s,
    unmerged_s,
)
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, filled, loss, percent
from torchtitan_diloco.observe.views.verdict import verdict_of
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.units import duration

COLUMNS = (
    Column("id", "island", count),
    Column("state", "state"),
    Column("site", "site"),
    Column("step", "step", count),
    Column("loss", "loss", loss),
    Column("tokens_per_s", "tokens/s", count),
    Column("mfu", "MFU", percent),
    Column("merge_share", "merges", "{:.0%}".format),
    Column("merge_weight", "weight", "{:.0%}".format),
    Column("token_share", "token share", "{:.0%}".format),
    Column("staleness", "stale", count),
    Column("delay_share", "delay", "{:.0%}".format),
    Column("stall_share", "stall", percent),
    Column("checkpoint_age_s", "checkpoint age", duration),
    Column("walltime_left_s", "walltime left", duration),
    Column("version", "version"),
)
JOBS_LEFT = Column("jobs_left", "jobs left", count)


def timeline_of(report: IslandReport, until: float) -> Timeline:
    """Return the island's timeline, with its present state continued to ``until``."""
    timeline, state = deepcopy(report.summary.timeline), state_of(report)
    if state not in (*ACTIVE, "done"):
        ended = job_ended_at(report)
        queued_since = until if ended is None else min(ended, until)
        timeline.add(outage_cause(state), report.summary.totals.t, queued_since)
        timeline.add("stopped", queued_since, until)
    if report.unmerged_s and report.summary.unmerged_s is None:  # the island has not noticed
        timeline.add("unmerged", report.summary.totals.t - report.unmerged_s, report.summary.totals.t)
    return timeline


def run_status(run: Run) -> dict[str, Any]:
    """Return the output of `status --json`. Unknown figures are None."""
    recent, accounts, alerts = RecentMerges(run), tokens.accounts_of(run), find_alerts(run)
    islands: list[Row] = [
        {"id": i}
        | _figures(report)
        | recent.fields(i)
        | tokens.token_fields(accounts.get(i))
        | {
            "rejected_deltas": max(
                (one.rejections.get(i, (0,))[0] for one in run.summaries().values()), default=None
            )
        }
        for i, report in run.islands.items()
    ]
    rollbacks = {
        generation: step for one in run.summaries().values() for generation, step in one.rollbacks.items()
    }
    rollbacks |= run.hub_state.rollbacks if run.hub_state else {}
    status = {
        "run": run.name,
        "method": run.method or None,
        "finished": has_ended(run) and not running(run),
        "rolled_back_to": rollbacks[max(rollbacks)] if rollbacks else None,
        "hub_version": run.hub_version,
        "last_slot": hub.last_slot if (hub := run.current_hub_state()) else recent.last_slot,
        "tokens": sum(row["tokens"] or 0 for row in islands),
        **tokens.token_fields(tokens.run_account(run, accounts)),
        **budget.budget_fields(run),
        "islands": islands,
        "warnings": _notes(run, recent) + [alert.message for alert in alerts],
        "alerts": [{"kind": a.kind, "island": a.island, "message": a.message} for a in alerts if a.active],
    }
    verdict = verdict_of(run, alerts)
    status["islands"] = [
        {**row, **node_fields(run.islands[row["id"]].summary, row["state"], verdict["time_left_s"])}
        for row in islands
    ]
    return status | {"verdict": verdict}


def _figures(report: IslandReport) -> dict[str, Any]:
    summary, totals, state = report.summary, report.summary.totals, state_of(report)
    now, validated = totals.t + report.quiet_s, summary.held_out.last()
    measured = {
        "loss": summary.loss,
        "held_out_loss": validated.value if validated else None,
        "held_out_step": validated.step if validated else None,
        "held_out_sources": summary.held_out_sources,
        "delta_norm": norm.value if (norm := summary.delta_norms.last()) else None,
        "tokens": totals.tokens,
        "tokens_per_s": tokens_per_s(report),
        "mfu": summary.mfu if has_speed(report) else None,
        "delay_s": summary.sync_delay_s,
        "delay_share": summary.delay_share(),
        "stall_share": summary.stall_share(),
        "checkpoint_step": summary.checkpoint_step,
        "milestone_step": summary.milestone_step,
        "checkpoint_age_s": None if summary.checkpoint_t is None else now - summary.checkpoint_t,
        "walltime_left_s": max(0.0, summary.deadline - now) if summary.deadline and state in ACTIVE else None,
        "bytes_sent": totals.bytes_sent,
        "bytes_received": totals.bytes_received,
        "skipped_steps": summary.skipped_steps,
        "failed_slots": summary.failed_slots,
        "restarts": max(0, totals.starts - 1),
        "quiet_s": report.quiet_s,
        "unmerged_s": unmerged_s(report),
        "jobs_left": _jobs_left(report),
        "is_paused": summary.is_chain_stopped and state in ("stopped", "down", "silent"),
        "job_ended": job_ended_at(report) is not None,
        "lost_s": summary.timeline.totals() | {"repeated": summary.repeated_s},
    }
    return {
        "state": state,
        "site": summary.site,
        "version": summary.package_version or None,
        "step": None if state == "unknown" else totals.step,
        "waiting_for": summary.waiting_for if summary.waiting_for and state in ACTIVE else None,
        "reason": summary.reason or None,
    } | (dict.fromkeys(measured) if summary.origin is None else measured)


def _jobs_left(report: IslandReport) -> int | None:
    """A job cancels its chain after most fatal errors, which its last report to a hub precedes."""
    summary = report.summary
    return None if summary.state == "failed" and summary.jobs_left else summary.jobs_left


def warnings_of(run: Run) -> list[str]:
    return _notes(run, RecentMerges(run)) + alerts_of(run)


def remarks(status: Row) -> list[str]:
    """Return the warnings that are not active alerts."""
    active = {alert["message"] for alert in status["alerts"]}
    return [warning for warning in status["warnings"] if warning not in active]


def _notes(run: Run, recent: RecentMerges) -> list[str]:
    summaries, found = run.summaries(), []
    if missing := [str(i) for i in run.islands if i not in summaries]:
        found.append(f"no events from island {', '.join(missing)}; totals cover only the other islands")
    for island, report in run.islands.items():
        if damaged := report.summary.damaged_lines:
            found.append(f"island {island}: skipped {damaged} damaged line(s) of {IslandPaths.events}")
    found += dict.fromkeys(warning for one in summaries.values() for warning in one.branch_warnings)
    found += [one.lasting_stall for one in summaries.values() if one.lasting_stall]
    for island, one in summaries.items():
        if one.account and one.account.useful < one.account.merged / 2:
            share = one.account.useful / one.account.merged
            found.append(
                f"island {island}'s deltas were late, so only {share:.0%} of its merged tokens are useful"
            )
    return [*found, *held_out.different_samples(run), *budget.budget_warnings(run), *recent.warnings()]


def headline(status: Row, *, with_progress: bool = True) -> str:
    """Describe the run's totals. Below the verdict, its progress would be a repetition."""
    active = sum(row["state"] in ACTIVE for row in status["islands"])
    retired = sum(row["state"] == "retired" for row in status["islands"])
    skipped = sum(row.get("skipped_steps") or 0 for row in status["islands"])
    # Only a hub hears from all sites.
    unseen = 0 if status.get("hub_version") else sum(row["state"] == "unknown" for row in status["islands"])
    islands = f"{len(status['islands']) - retired - unseen} {'visible ' if unseen else ''}islands"
    ending = "finished" if with_progress else ""
    useful = status.get("tokens_useful")
    beside = "" if useful in (None, status.get("tokens_merged")) else f" ({useful:,} useful)"
    parts = [
        status["method"],
        ending if status.get("finished") else f"{active} of {islands} running",
        f"{retired} retired" if retired else "",
        "" if status["last_slot"] is None else f"slot {status['last_slot']:,}",
        f"{status['tokens']:,} tokens"
        if status.get("tokens_trained") is None
        else "{tokens_trained:,} tokens trained, {tokens_merged:,} merged{beside}, {tokens_lost:,} lost".format_map(
            {**status, "beside": beside}
        ),
        budget.progress_text(status) if with_progress else "",
        "" if (step := status.get("rolled_back_to")) is None else f"last rolled back to step {step:,}",
        f"{skipped:,} bad steps skipped" if skipped else "",
        status.get("hub_version") and f"hub version {status['hub_version']}",
    ]
    return ", ".join(filter(None, parts))


def detail(row: Row) -> str:
    """Say what an island is waiting for, or why it is not training."""
    if row["state"] == "retired":
        return "its token is revoked"
    if row["state"] == "unmerged":
        return f"it has trained for {duration(row['unmerged_s'])} since its work was last merged"
    if row["waiting_for"]:
        return f"waiting for {row['waiting_for']}"
    if row["state"] == "training" and (row.get("staleness") or 0) >= RECENT and not row["reason"]:
        return f"none of the last {row['staleness']:,} slots has merged its work"
    if row["state"] in (*ACTIVE, "done") or not row["quiet_s"]:
        return row["reason"] or ""
    absence = duration(row["quiet_s"])
    reason = row["reason"]
    if row.get("is_paused"):
        return f"stopped {absence} ago, and paused until the next `slurm submit`"
    if row.get("job_ended") and row["state"] != "stopped":
        reason = reason or "its job ended without a clean stop"
    has_stopped = row.get("job_ended") or row["state"] not in ("silent", "down")
    since = f"stopped {absence} ago" if has_stopped else f"no event for {absence}"
    return f"{since}: {reason}" if reason else since


def token_table(status: Row) -> Table:
    """Return the accounts of the islands that have one."""
    rows = [
        row | {"causes": ", ".join(f"{cause} {n:,}" for cause, n in row["tokens_lost_by_cause"].items())}
        for row in status["islands"]
        if row.get("tokens_trained") is not None
    ]
    return Table(
        "Tokens",
        [COLUMNS[0], *tokens.COLUMNS, Column("causes", "causes")],
        rows,
        "These counts cover the whole run. Without a hub, a purge of a site's folder restarts them and its node-hours.",
    )


def island_notes(status: Row) -> list[str]:
    return [f"island {row['id']}: {text}" for row in status["islands"] if (text := detail(row))]


def _as_shown(row: Row, is_gone: bool) -> Row:
    return {
        **row,
        "detail": detail(row),
        # An island that waits for its next job is not down, even if the last one was killed at its walltime.
        "state": "stopped" if row.get("job_ended") and not is_gone else row["state"],
        # An island that is done has cancelled the rest of its chain.
        "jobs_left": None if row["state"] == "done" else row.get("jobs_left"),
    }


def status_table(status: Row) -> Table:
    gone = {alert["island"] for alert in status["alerts"] if alert["kind"] == "site_gone"}
    rows = [_as_shown(row, row["id"] in gone) for row in status["islands"]]
    caption = f"Merges, weight and token share cover at most the last {RECENT} merges."
    return Table("Islands", [*COLUMNS, *filled([JOBS_LEFT], rows)], rows, caption)
