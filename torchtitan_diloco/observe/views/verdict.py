"""The first line of `status` and of the dashboard: what the run is doing, how far it is, and the time left."""

from typing import Any

from torchtitan_diloco.config.schema.alerts import QUEUE_S
from torchtitan_diloco.observe.summary.model import ACTIVE, Run
from torchtitan_diloco.observe.views.alerts import OF_THE_RESULT
from torchtitan_diloco.observe.views.states import advancing
from torchtitan_diloco.observe.views.steps import step_fields
from torchtitan_diloco.observe.views.tables import Row, short_count
from torchtitan_diloco.units import duration

TRAINING = "training"
WAITING = "waiting"
FINISHED = "finished"
NEEDS_ATTENTION = "needs attention"


def verdict_of(run: Run, status: Row) -> dict[str, Any]:
    """Return the `verdict` of `status --json`, given its other fields."""
    share, progress, left_s = _progress(run, status)
    # A site that leaves its queue only to fetch the final model does not reopen the run.
    has_ended = status["finished"] or (
        share == 1 and any(row["state"] == "done" for row in status["islands"])
    )
    if has_ended:
        reason = _alert_kinds(status, only=OF_THE_RESULT)
        state = NEEDS_ATTENTION if reason else FINISHED
        left_s = 0.0
    else:
        state, reason = _unfinished_state(run, status)
    parts = [
        f"{state} ({reason})" if reason else state,
        FINISHED if has_ended and reason else "",
        f"last seen at {progress}"
        if progress and not has_ended and _is_out_of_touch(run, status)
        else progress,
        f"about {duration(max(1.0, round(left_s, 0)))} left" if left_s else "",
    ]
    return {
        "state": state,
        "reason": reason or None,
        "progress": share,
        "time_left_s": left_s,
        "text": ", ".join(filter(None, parts)),
    }


def out_of_date(verdict: Row) -> dict[str, Any]:
    """Return what replaces the last verdict while the run cannot be read."""
    reason = "the run cannot be read"
    text = f"{NEEDS_ATTENTION} ({reason})"
    return {**verdict, "state": NEEDS_ATTENTION, "reason": reason, "time_left_s": None, "text": text}


def unseen_islands(status: Row) -> list[int]:
    """Return the islands that may be running at other sites. Only a hub hears from all sites."""
    if status.get("hub_version"):
        return []
    return [row["id"] for row in status["islands"] if row["state"] == "unknown"]


def _is_out_of_touch(run: Run, status: Row) -> bool:
    """Whether other sites may have advanced the run beyond what this one knows."""
    return bool(unseen_islands(status)) and not advancing(run)


def _progress(run: Run, status: Row) -> tuple[float | None, str, float | None]:
    """Return the completed share of the run, its description, and the seconds left."""
    if total := status["budget_tokens"]:
        done = min(total, status["budget_merged"])
        length = f"{short_count(total)} tokens"
        left_s = status["time_left_s"] if advancing(run) else None
    else:
        fields = step_fields(run)
        if not (total := fields["steps"]):  # islands before 0.6.0 do not record the run's length
            return None, f"step {fields['step']:,}" if fields["step"] else "", None
        done = min(total, fields["step"])
        length = f"{total:,} steps"
        left_s = fields["time_left_s"]
    percent = 1000 * done // total / 10  # never rounded up to 100%
    return done / total, f"{percent:g}% of {length}", left_s


def _unfinished_state(run: Run, status: Row) -> tuple[str, str]:
    """Return the state of a run that has not ended, and the reason for it."""
    rows = status["islands"]
    states = {row["state"] for row in rows}
    kinds = _alert_kinds(status)
    if kinds and not (kinds == "no_merge" and _is_usual_queue(run, status)):
        return NEEDS_ATTENTION, kinds
    for row in rows:
        if row["job_ended"] and row["jobs_left"] == 0:  # without a hub, no alert says so
            return NEEDS_ATTENTION, f"island {row['id']} has no job left"
    if "training" in states:
        return TRAINING, ""
    for row in rows:
        is_queued = row["job_ended"] and row["jobs_left"]
        if row["state"] in ("down", "silent", "failed", "unmerged") and not is_queued:
            return NEEDS_ATTENTION, f"island {row['id']}: {row['state']}"
    if states & {"starting", "healing"}:
        return WAITING, "starting" if "starting" in states else "loading the model"
    if "waiting" in states:
        return WAITING, "to sync" if advancing(run) else "to join"
    return WAITING, "not running here" if unseen_islands(status) else "no island is running"


def _is_usual_queue(run: Run, status: Row) -> bool:
    """Whether no island is running, for no longer than a site may wait in its queue."""
    if any(row["state"] in ACTIVE for row in status["islands"]):
        return False
    limit_s = run.hub_state.queue_s if run.hub_state else QUEUE_S
    return any(run.islands[island].quiet_s <= limit_s for island in run.summaries())


def _alert_kinds(status: Row, only: tuple[str, ...] = ()) -> str:
    """Name the kinds of the active alerts briefly."""
    kinds = list(dict.fromkeys(a["kind"] for a in status["alerts"] if not only or a["kind"] in only))
    return f"{kinds[0]} and {len(kinds) - 1} more" if len(kinds) > 2 else ", ".join(kinds)
