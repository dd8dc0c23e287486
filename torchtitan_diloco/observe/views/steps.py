"""The progress of a run that ends after ``training.steps``, and the time that it still needs."""

from itertools import pairwise
from typing import Any

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.states import advancing
from torchtitan_diloco.util.durations import usual_s

PARTS = 3
"""A job's pace is the median over this many parts of it, which leaves out one outage or rollback."""


def step_fields(run: Run) -> dict[str, Any]:
    """Return the run's `step`, its `steps` in all, and `time_left_s`. Unknown figures are None."""
    summaries = run.summaries()
    active = advancing(run)
    # An absent island may not know that the run was extended.
    newest_first = sorted(summaries, key=lambda i: (i not in active, run.islands[i].quiet_s))
    steps = next(filter(None, (summaries[i].run_steps for i in newest_first)), None)
    times = [(one.last_step - one.totals.step) * _pace_s(one) for one in active.values() if one.last_step]
    if method_traits(run.method).standalone:  # the run ends with its slowest island
        step = min(map(_run_step, summaries.values()), default=None)
        is_known = all(i in active or one.state == "done" for i, one in summaries.items())
        left_s = max(times, default=None) if is_known else None
    else:
        done = [one for one in summaries.values() if one.state == "done"]
        step = max(map(_run_step, [*active.values(), *done] if active else summaries.values()), default=None)
        left_s = min(times, default=None)
    return {"step": step, "steps": steps, "time_left_s": left_s and max(0.0, left_s)}


def _run_step(summary: Summary) -> int:
    """Convert the island's step to the run's. They differ if the island has its own sync interval."""
    if not (summary.run_steps and summary.last_step):
        return summary.totals.step
    return min(summary.run_steps, summary.totals.step * summary.run_steps // summary.last_step)


def _pace_s(summary: Summary) -> float:
    """Return the seconds per step since the island's start, with its exchanges, saves and validations."""
    points = [point for point in summary.history.all() if point.starts == summary.totals.starts]
    edges = [points[(len(points) - 1) * part // PARTS] for part in range(PARTS + 1)] if points else []
    paces = [(b.t - a.t) / (b.step - a.step) for a, b in pairwise(edges) if b.step > a.step]
    return usual_s(paces or summary.latest_step_s)
