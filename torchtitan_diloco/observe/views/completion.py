"""How far a run is, by its token budget or else by its steps."""

from typing import NamedTuple

from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.budget import budget_fields
from torchtitan_diloco.observe.views.states import advancing, is_finished, running
from torchtitan_diloco.observe.views.steps import step_fields
from torchtitan_diloco.observe.views.tables import short_count


class Completion(NamedTuple):
    """The completed share of a run, its description, and the seconds left. Unknown figures are None."""

    share: float | None
    text: str
    left_s: float | None


def completion_of(run: Run) -> Completion:
    if _has_ended_elsewhere(run):
        return completion_of(Run(run.name, run.marked))
    budget = budget_fields(run)
    if total := budget["budget_tokens"]:
        done = min(total, budget["budget_merged"])
        length = f"{short_count(total)} tokens"
        left_s = budget["time_left_s"] if advancing(run) else None
    else:
        fields = step_fields(run)
        if not (total := fields["steps"]):  # islands before 0.6.0 do not record the run's length
            return Completion(None, f"step {fields['step']:,}" if fields["step"] else "", None)
        done = min(total, fields["step"])
        length = f"{total:,} steps"
        left_s = fields["time_left_s"]
    percent = 1000 * done // total / 10  # never rounded up to 100%
    return Completion(done / total, f"{percent:g}% of {length}", left_s)


def has_ended(run: Run) -> bool:
    """Like ``is_finished``, but a site that leaves its queue only to fetch the final model does not reopen the run."""
    is_any_done = any(one.state == "done" for one in run.summaries().values())
    has_ended_here = is_any_done and (is_finished(run) or completion_of(run).share == 1)
    return has_ended_here or _has_ended_elsewhere(run)


def _has_ended_elsewhere(run: Run) -> bool:
    """Whether the Lighthouse on this host knows of an end that the islands here have missed."""
    marked = Run(run.name, run.marked)
    if not is_finished(marked) or is_finished(run) or running(run):
        return False
    return completion_of(marked).share in (None, 1)  # or else the file has extended the run
