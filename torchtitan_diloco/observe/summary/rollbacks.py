"""Correct the reports of islands that have yet to follow a rollback, or that the hub has retired or finds unmerged."""

from collections.abc import Iterable
from copy import deepcopy

from msgspec.structs import replace

from torchtitan_diloco.observe.summary.builder import SummaryBuilder
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.outer.history.rollback import Rollback


def apply_rollbacks(run: Run, known: Iterable[Rollback] = ()) -> None:
    """Replace the reports that lack a rollback which is ``known``, or which the hub or another island has followed."""
    steps = {rollback.generation: rollback.step for rollback in known}
    steps |= run.hub_state.rollbacks if run.hub_state else {}
    for summary in run.summaries().values():
        steps |= summary.rollbacks
    for island, summary in run.summaries().items():
        followed = max(summary.rollbacks, default=0)
        if missed := {generation: step for generation, step in steps.items() if generation > followed}:
            after = rolled_back(island, summary, min(missed.values()))
            after.rollbacks = summary.rollbacks | missed
            run.islands[island] = replace(run.islands[island], summary=after)


def mark_retired(run: Run) -> None:
    for island in run.islands.keys() & (run.hub_state.retired if run.hub_state else ()):
        run.islands[island] = replace(run.islands[island], retired=True)


def mark_unmerged(run: Run) -> None:
    for island, report in run.islands.items():
        if (watch := run.watch_of(island)) and watch.is_unmerged:
            run.islands[island] = replace(report, unmerged_s=watch.unmerged_s)


def rolled_back(island: int, summary: Summary, step: int) -> Summary:
    """Return a copy without the steps after ``step``. Its token counts are an estimate from the steps."""
    builder = SummaryBuilder(island)
    builder.summary = after = deepcopy(summary)
    if step >= summary.totals.step:
        return after
    builder.roll_back(step)
    after.state = "stopped" if summary.state == "done" else summary.state
    if (counts := after.account) is not None:
        lost = max(
            counts.pending, min(summary.totals.tokens - after.totals.tokens, counts.merged + counts.pending)
        )
        counts.merged -= lost - counts.pending
        counts.lost["rollback"], counts.sent = counts.lost.get("rollback", 0) + lost, []
    return after
