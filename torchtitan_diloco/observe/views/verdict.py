"""The first line of `status` and of the dashboard: what the run is doing, how far it is, and the time left.

A run needs attention if and only if ``find_alerts`` returns an active alert. Nothing here judges it again.
"""

from collections.abc import Sequence
from typing import Any

from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.alerts import Alert
from torchtitan_diloco.observe.views.completion import completion_of, has_ended
from torchtitan_diloco.observe.views.states import advancing, state_of
from torchtitan_diloco.observe.views.tables import Row
from torchtitan_diloco.util.units import duration

TRAINING = "training"
WAITING = "waiting"
FINISHED = "finished"
NEEDS_ATTENTION = "needs attention"
VERDICTS = (TRAINING, WAITING, FINISHED, NEEDS_ATTENTION)


def verdict_of(run: Run, alerts: Sequence[Alert]) -> dict[str, Any]:
    """Return the `verdict` of `status --json`, given the run's ``alerts``."""
    share, progress, left_s = completion_of(run)
    is_over = has_ended(run)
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


def out_of_date(verdict: Row) -> dict[str, Any]:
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
        return TRAINING, ""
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
