"""A run's status: its verdict and the current figures of each island, as JSON, as text and as Prometheus metrics."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from torchtitan_diloco.observe.summary.builder import outage_cause
from torchtitan_diloco.observe.summary.model import ACTIVE, RECENT, STATES, IslandReport, Run, Timeline
from torchtitan_diloco.observe.token_counts import CAUSES
from torchtitan_diloco.observe.views import completion, losses, sources, tokens
from torchtitan_diloco.observe.views.alerts import KINDS, Alert, alerts_of, find_alerts
from torchtitan_diloco.observe.views.states import (
    advancing,
    has_speed,
    job_ended_at,
    running,
    state_of,
    tokens_per_s,
    unmerged_s,
)
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, filled, loss, percent
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.units import duration

TRAINING = "training"
WAITING = "waiting"
FINISHED = "finished"
NEEDS_ATTENTION = "needs attention"
VERDICTS = (TRAINING, WAITING, FINISHED, NEEDS_ATTENTION)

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

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
ISLAND_PREFIX = "diloco_island_"
ISLAND_METRICS = {
    "up": ("up", "Whether the island is running"),
    "step": ("step", "Latest logged step"),
    "loss": ("loss", "Latest training loss"),
    "held_out_loss": ("held_out_loss", "Latest held-out loss"),
    "delta_norm": ("delta_norm", "L2 norm of the latest deltas"),
    "rejected_deltas": ("rejected_deltas_total", "Deltas left out as outliers"),
    "milestone_step": ("milestone_step", "Step of the latest milestone"),
    "tokens": ("tokens", "Tokens trained"),
    "steps_trained": ("trained_steps", "Inner steps made, with repeated ones and without skipped ones"),
    "tokens_trained": ("trained_tokens", "Tokens of those steps"),
    "tokens_merged": ("merged_tokens", "Trained tokens that have reached the model"),
    "tokens_useful": ("useful_tokens", "Merged tokens, weighted by their staleness discount"),
    "tokens_pending": ("pending_tokens", "Trained tokens that can still reach the model"),
    "tokens_per_s": ("tokens_per_second", "Throughput in the latest logging interval"),
    "mfu": ("mfu_ratio", "Model FLOPs utilization"),
    "merge_share": ("merge_ratio", "Share of the recent merges that included the island"),
    "merge_weight": ("merge_weight_ratio", "Mean weight in the recent merges"),
    "token_share": ("merge_tokens_ratio", "Mean share of the tokens in the recent merges"),
    "staleness": ("staleness_slots", "Slots since the island's latest merged update"),
    "stall_share": ("stall_ratio", "Share of time blocked on exchanges"),
    "checkpoint_age_s": ("checkpoint_age_seconds", "Age of the latest checkpoint"),
    "walltime_left_s": ("walltime_left_seconds", "Time until the job ends"),
    "quiet_s": ("quiet_seconds", "Age of the latest event"),
    "bytes_sent": ("sent_bytes_total", "Payload sent"),
    "bytes_received": ("received_bytes_total", "Payload received, including heals"),
    "failed_slots": ("failed_slots_total", "Slots that failed or that the island missed"),
    "restarts": ("restarts_total", "Restarts"),
}
"""Field of the status -> name and help text."""
RUN_METRICS = {
    "budget_tokens": ("budget_tokens", "The token budget"),
    "budget_merged": ("merged_tokens", "Tokens merged towards the budget"),
    "time_left_s": ("time_left_seconds", "Time until the budget is spent, at the present throughput"),
}


def run_status(run: Run) -> dict[str, Any]:
    """Return the output of `status --json`. Unknown figures are None."""
    recent = tokens.RecentMerges(run)
    accounts = tokens.accounts_of(run)
    alerts = find_alerts(run)
    islands: list[Row] = [
        {"id": i}
        | _figures(report)
        | recent.fields(i)
        | tokens.token_fields(accounts.get(i))
        | {"rejected_deltas": _rejected_deltas(run, i)}
        for i, report in run.islands.items()
    ]
    rollbacks = run.rollbacks()
    status = {
        "run": run.name,
        "method": run.method or None,
        "finished": completion.has_ended(run) and not running(run),
        "rolled_back_to": rollbacks[max(rollbacks)] if rollbacks else None,
        "hub_version": run.hub_version,
        "last_slot": hub.last_slot if (hub := run.current_hub_state()) else recent.last_slot,
        "tokens": sum(row["tokens"] or 0 for row in islands),
        **tokens.token_fields(tokens.run_account(run, accounts)),
        **completion.budget_fields(run),
        **completion.stage_fields(run),
        "islands": islands,
        "sources": sources.source_rows(run),
        "scores": [
            {
                "step": one.step,
                "tokens": one.tokens,
                "averaged_steps": one.averaged_steps,
                "scores": one.scores,
            }
            for one in run.scores
        ],
        "warnings": _notes(run, recent) + [alert.message for alert in alerts],
        "alerts": [{"kind": a.kind, "island": a.island, "message": a.message} for a in alerts if a.active],
    }
    verdict = _verdict_of(run, alerts)
    status["islands"] = [
        {
            **row,
            **completion.node_fields(run.islands[row["id"]].summary, row["state"], verdict["time_left_s"]),
        }
        for row in islands
    ]
    return status | {"verdict": verdict}


def _figures(report: IslandReport) -> dict[str, Any]:
    summary = report.summary
    totals = report.summary.totals
    state = state_of(report)
    now = totals.t + report.quiet_s
    validated = summary.held_out.last()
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
        "phase_s": summary.sync_phases_s,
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


def _rejected_deltas(run: Run, island: int) -> int | None:
    return max((one.rejections.get(island, (0,))[0] for one in run.summaries().values()), default=None)


def _jobs_left(report: IslandReport) -> int | None:
    """A job cancels its chain after most fatal errors, which its last report to a hub precedes."""
    summary = report.summary
    return None if summary.state == "failed" and summary.jobs_left else summary.jobs_left


def timeline_of(report: IslandReport, until: float) -> Timeline:
    """Return the island's timeline, with its present state continued to ``until``."""
    timeline = deepcopy(report.summary.timeline)
    state = state_of(report)
    if state not in (*ACTIVE, "done"):
        ended = job_ended_at(report)
        queued_since = until if ended is None else min(ended, until)
        timeline.add(outage_cause(state), report.summary.totals.t, queued_since)
        timeline.add("stopped", queued_since, until)
    if report.unmerged_s and report.summary.unmerged_s is None:  # the island has not noticed
        timeline.add("unmerged", report.summary.totals.t - report.unmerged_s, report.summary.totals.t)
    return timeline


def _verdict_of(run: Run, alerts: Sequence[Alert]) -> dict[str, Any]:
    """Return the first line of `status` and of the dashboard: what the run is doing, how far it is, and the time left.

    A run needs attention if and only if one of its ``alerts`` from `find_alerts` is active. Nothing here judges it again.
    """
    share, progress, left_s = completion.completion_of(run)
    is_over = completion.has_ended(run)
    if kinds := list(dict.fromkeys(alert.kind for alert in alerts if alert.active)):
        state = NEEDS_ATTENTION
        reason = f"{kinds[0]} and {len(kinds) - 1} more" if len(kinds) > 2 else ", ".join(kinds)
    else:
        state, reason = (FINISHED, "") if is_over else _activity(run)
    if is_over:
        left_s = 0.0
    elif progress and _has_unseen_islands(run) and not advancing(run):
        progress = f"last seen at {progress}"  # other sites may have advanced the run since
    parts = [
        f"{state} ({reason})" if reason else state,
        FINISHED if is_over and reason else "",
        progress,
        f"about {duration(max(1.0, round(left_s, 0)))} left" if left_s else "",
    ]
    return {
        "state": state,
        "reason": reason or None,
        "progress": share,
        "time_left_s": left_s,
        "text": ", ".join(filter(None, parts)),
    }


def outdated_verdict(verdict: Row) -> dict[str, Any]:
    """Return what replaces the last verdict while the run cannot be read."""
    reason = "the run cannot be read"
    text = f"{NEEDS_ATTENTION} ({reason})"
    return {**verdict, "state": NEEDS_ATTENTION, "reason": reason, "time_left_s": None, "text": text}


def _has_unseen_islands(run: Run) -> bool:
    """Whether islands may be running at other sites. Only a hub hears from all sites."""
    return run.hub is None and any(state_of(report) == "unknown" for report in run.islands.values())


def _activity(run: Run) -> tuple[str, str]:
    """Return the state of a run that has neither ended nor an alert, and the reason for it."""
    states = {island: state_of(report) for island, report in run.islands.items()}
    found = set(states.values())
    if "training" in found:
        return TRAINING, _missing_islands(run, states)
    if found & {"starting", "healing"}:
        return WAITING, "starting" if "starting" in found else "loading the model"
    if "waiting" in found:
        return WAITING, "to sync" if advancing(run) else "to join"
    unpaused = [island for island, one in run.summaries().items() if not one.is_chain_stopped]
    for island in unpaused:
        if states[island] in ("down", "silent") and run.islands[island].summary.deadline is None:
            return WAITING, f"island {island} is {states[island]}"
    if _has_unseen_islands(run):
        return WAITING, "not running here"
    return WAITING, "paused" if run.summaries() and not unpaused else "no island is running"


def _missing_islands(run: Run, states: Mapping[int, str]) -> str:
    """Name the islands that should be training and are not. An alert follows only if they do not restart in time."""
    missing = [
        island
        for island, report in run.islands.items()
        if states[island] in ("down", "silent")
        and job_ended_at(report) is None
        and not report.summary.is_chain_stopped
    ]
    if len(missing) > 1:
        return f"{len(missing)} islands are down or silent"
    return "".join(f"island {island} is {states[island]}" for island in missing)


def warnings_of(run: Run) -> list[str]:
    return _notes(run, tokens.RecentMerges(run)) + alerts_of(run)


def remarks(status: Row) -> list[str]:
    """Return the warnings that are not active alerts."""
    active = {alert["message"] for alert in status["alerts"]}
    return [warning for warning in status["warnings"] if warning not in active]


def _notes(run: Run, recent: tokens.RecentMerges) -> list[str]:
    summaries = run.summaries()
    found = []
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
    return [*found, *losses.different_samples(run), *completion.budget_warnings(run), *recent.warnings()]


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
    if (trained := status.get("tokens_trained")) is None:
        counts = f"{status['tokens']:,} tokens"
    else:
        counts = f"{trained:,} tokens trained, {status['tokens_merged']:,} merged{beside}, {status['tokens_lost']:,} lost"
    parts = [
        status["method"],
        ending if status.get("finished") else f"{active} of {islands} running",
        f"{retired} retired" if retired else "",
        "" if status["last_slot"] is None else f"slot {status['last_slot']:,}",
        counts,
        completion.budget_text(status) if with_progress else "",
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


def run_notes(status: Row) -> list[str]:
    """Describe the stages and the latest validation."""
    return [*completion.stage_lines(status), *_latest_validation(status), *sources.worse_sources(status)]


def _latest_validation(status: Row) -> Iterator[str]:
    if rows := losses.held_out_island_table(status).rows:
        row = max(rows, key=lambda row: row["held_out_step"])
        value = "not finite" if row["held_out_loss"] is None else loss(row["held_out_loss"])
        yield f"held-out loss {value} at step {row['held_out_step']:,} of island {row['id']}"


def island_notes(status: Row) -> list[str]:
    return [f"island {row['id']}: {text}" for row in status["islands"] if (text := detail(row))]


def _as_shown(row: Row, is_gone: bool) -> Row:
    return {
        **row,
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


class RunCollector(Collector):
    def __init__(self, run: Run) -> None:
        self._run = run

    def collect(self) -> Iterator[Metric]:
        labels = ["run", "island", "site"]
        status = run_status(self._run)
        for key, (name, text) in RUN_METRICS.items():
            if status[key] is not None:
                gauge = GaugeMetricFamily(f"diloco_run_{name}", text, labels=["run"])
                gauge.add_metric([self._run.name], status[key])
                yield gauge
        verdict = GaugeMetricFamily("diloco_run_state", "1 for the current verdict", labels=["run", "state"])
        for state in VERDICTS:
            verdict.add_metric([self._run.name, state], state == status["verdict"]["state"])
        yield verdict
        islands = [
            ([self._run.name, str(row["id"]), row["site"] or ""], row | {"up": row["state"] in ACTIVE})
            for row in status["islands"]
        ]
        for key, (name, text) in ISLAND_METRICS.items():
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = kind(ISLAND_PREFIX + name, text, labels=labels)
            for values, row in islands:
                if row[key] is not None:
                    family.add_metric(values, row[key])
            yield family
        states = GaugeMetricFamily(
            f"{ISLAND_PREFIX}state", "1 for the current state", labels=[*labels, "state"]
        )
        lost = GaugeMetricFamily(
            f"{ISLAND_PREFIX}lost_seconds", "Time lost, by cause", labels=[*labels, "cause"]
        )
        lost_tokens = GaugeMetricFamily(
            f"{ISLAND_PREFIX}lost_tokens", "Trained tokens lost, by cause", labels=[*labels, "cause"]
        )
        for values, row in islands:
            if (causes := row["tokens_lost_by_cause"]) is not None:
                for cause, amount in (dict.fromkeys(CAUSES, 0) | causes).items():
                    lost_tokens.add_metric([*values, cause], amount)
            for state in STATES:
                states.add_metric([*values, state], state == row["state"])
            for cause, seconds in (row["lost_s"] or {}).items():
                lost.add_metric([*values, cause], seconds)
        yield from (states, lost, lost_tokens)
        alerts = GaugeMetricFamily("diloco_run_alerts", "Active alerts", labels=["run", "kind", "island"])
        raised = Counter(
            (a["kind"], "" if a["island"] is None else str(a["island"])) for a in status["alerts"]
        )
        for which, number in ({(kind, ""): 0 for kind in KINDS} | raised).items():
            alerts.add_metric([self._run.name, *which], number)
        yield alerts


def metrics_of(run: Run) -> bytes:
    """Return the run's status in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(RunCollector(run))
    return generate_latest(registry)
