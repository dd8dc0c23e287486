"""How far a run is, by its token budget or else by its steps, and the time and node-hours that it still needs."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from msgspec import to_builtins

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.observe.summary.model import ACTIVE, Run, Summary
from torchtitan_diloco.observe.views.states import advancing, is_finished, running, state_of, tokens_per_s
from torchtitan_diloco.observe.views.tables import Column, Row, Table, count, percent, short_count
from torchtitan_diloco.observe.views.tokens import RecentMerges
from torchtitan_diloco.outer.budget import other_budget
from torchtitan_diloco.outer.history.stages import Stage, describe_stage
from torchtitan_diloco.util.durations import usual_s
from torchtitan_diloco.util.units import duration

FASTER = 0.8
"""An island drives the clock if its step takes less than this share of another's."""

STEP_TIME_PARTS = 3
"""A job's step time is the median over this many parts of it, which leaves out one outage or rollback."""

HOUR_S = 3600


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
        fields = _step_fields(run)
        if not (total := fields["steps"]):  # islands before 0.6.0 do not record the run's length
            return Completion(None, f"step {fields['step']:,}" if fields["step"] else "", None)
        done = min(total, fields["step"])
        length = f"{total:,} steps"
        left_s = fields["time_left_s"]
    rounded = 1000 * done // total / 10  # never rounded up to 100%
    return Completion(done / total, f"{rounded:g}% of {length}", left_s)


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


def budget_fields(run: Run) -> dict[str, Any]:
    """Return the budget's fields of `status --json`. All are None without a budget."""
    states = {i: state_of(report) for i, report in run.islands.items()}
    reports = {i: one.budget for i, one in run.summaries().items() if one.budget}
    hub = run.current_hub_state()
    active = {
        i: (tokens_per_s(run.islands[i]) or 0.0) * _merged_share(run.islands[i].summary)
        for i in reports
        if states[i] in ("training", "waiting", "healing")
    }
    # An absent island may know an earlier budget, or a history that the run has left.
    # A killed island counts as active for a while, even after the others have finished.
    joined = active.keys() & advancing(run).keys()
    known = [*joined, *(i for i in reports if states[i] == "done")]
    # After a rollback, only the islands that had left before its target still have a count.
    is_outdated = not known and any(one.rollbacks and not one.budget for one in run.summaries().values())
    rate = sum(active.values()) / _visible_share(run, active)
    if hub and hub.budget_tokens:
        budget = hub.budget_tokens
        merged = hub.merged_tokens or 0
    elif not reports or is_outdated:
        return dict.fromkeys(("budget_tokens", "budget_merged", "budget_share", "time_left_s"))
    elif method_traits(run.method).standalone:  # every island spends a budget of its own
        last = min(reports, key=lambda i: reports[i][1] / reports[i][0])
        budget, merged = reports[last]
        rate = active.get(last, 0.0)
    else:
        budget, merged = max((reports[i] for i in known or reports), key=lambda report: report[::-1])
    is_over = merged >= budget or set(states.values()) - {"retired"} == {"done"}
    left_s = (budget - merged) / rate if rate else None
    return {
        "budget_tokens": budget,
        "budget_merged": merged,
        "budget_share": merged / budget,
        "time_left_s": 0.0 if is_over else left_s,
    }


def _visible_share(run: Run, active: Iterable[int]) -> float:
    """Return the share of the recent tokens that the known islands have. A site's folder lacks the other sites'.

    Logs without token counts give the share of the merge weight instead.
    """
    known = run.summaries()
    merges = [merge for i in active for merge in run.islands[i].summary.merges]
    weights = [pair for merge in merges for pair in zip(merge.participants, merge.weights, strict=False)]
    visible = sum(weight for island, weight in weights if island in known)
    recent = RecentMerges(run)
    shares = [recent.fields(island)["token_share"] for island in known]
    if visible and any(island not in known for island, _ in weights) and None not in shares and sum(shares):
        return min(1.0, float(sum(shares)))
    return visible / sum(weight for _, weight in weights) if visible else 1.0


def _merged_share(summary: Summary) -> float:
    """Return the share of an island's tokens that is not overwritten, the only loss that recurs in every slot."""
    account = summary.account
    return 1 - account.lost.get("overwrite", 0) / account.trained if account and account.trained else 1.0


def budget_text(status: Row) -> str:
    """Describe the progress towards the token budget, or return "" for a run without a budget."""
    if not status.get("budget_tokens"):
        return ""
    text = f"{status['budget_share']:.1%} of the budget of {status['budget_tokens']:,} tokens"
    return f"{text}, about {duration(status['time_left_s'])} left" if status["time_left_s"] else text


def stage_fields(run: Run) -> dict[str, Any]:
    """Return the current and the next stage for `status --json`. The current one is None until the second begins."""
    summaries = run.summaries()
    # An absent island may know an earlier plan, or a history that the run has left.
    informed = [summaries[i] for i in advancing(run) if i in summaries] or summaries.values()
    latest = max(informed, key=_standing, default=Summary())
    current = latest.begun_stages[-1:]
    later = [stage for stage in latest.stages if not current or stage.number > current[0].number]
    return {
        "stage": to_builtins(current[0]) if current else None,
        "next_stage": to_builtins(later[0]) if later else None,
    }


def _standing(summary: Summary) -> tuple[int, int]:
    """Return the generation and the merged tokens that an island has last seen."""
    merged = summary.budget[1] if summary.budget else 0
    return max(summary.rollbacks, default=0), merged


def stage_lines(status: Row) -> Iterator[str]:
    """Describe the current and the next stage, if the run has stages."""
    current = status.get("stage")
    later = status.get("next_stage")
    if current:
        yield f"In stage {current['number']}, which was due {describe_stage(Stage.from_json(current))}."
    elif later:
        yield f"In stage {later['number'] - 1}."
    if later:
        yield f"Stage {later['number']} begins {describe_stage(Stage.from_json(later))}."


def minor_clock(steps: Mapping[int, tuple[float, int]]) -> Iterator[Finding]:
    """Warn if the island with the shortest step, which drives the run's clock, trains fewer tokens than a slower one.

    Args:
        steps: Island -> seconds and tokens of a step.
    """
    rates = {i: tokens / step_s for i, (step_s, tokens) in steps.items() if step_s > 0 and tokens}
    if not rates:
        return
    fast = min(rates, key=lambda i: steps[i][0])
    large = max(rates, key=rates.__getitem__)
    if (ratio := steps[fast][0] / steps[large][0]) < FASTER:
        yield Finding(
            f"island {fast} trains {rates[fast] / sum(rates.values()):.0%} of the tokens, but its short steps use up "
            f"training.steps and the learning-rate schedule, so island {large} makes only {ratio:.0%} of those steps",
            "set training.tokens to train to a token budget",
            key="training.tokens",
        )


def budget_warnings(run: Run) -> Iterator[str]:
    """Warn of islands that are configured with another token budget, and of a run that needs one."""
    summaries = run.summaries()
    for island, one in summaries.items():
        if run.islands[island].retired:
            continue
        if one.budget and one.configured_budget and one.configured_budget != one.budget[0]:
            yield f"island {island}: {other_budget(one.configured_budget, one.budget[0])}"
    follows_fastest = method_traits(run.method).hub_clock or any(one.stride for one in summaries.values())
    if follows_fastest and not any(one.budget for one in summaries.values()):
        yield from minor_clock({i: (one.step_s, one.step_tokens) for i, one in summaries.items()})


def _step_fields(run: Run) -> dict[str, Any]:
    """Return the run's `step`, its ``training.steps`` as `steps`, and `time_left_s`. Unknown figures are None."""
    summaries = run.summaries()
    active = advancing(run)
    # An absent island may not know that the run was extended.
    newest_first = sorted(summaries, key=lambda i: (i not in active, run.islands[i].quiet_s))
    steps = next(filter(None, (summaries[i].run_steps for i in newest_first)), None)
    times = [
        (one.last_step - one.totals.step) * _step_time_s(one) for one in active.values() if one.last_step
    ]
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


def _step_time_s(summary: Summary) -> float:
    """Return the seconds per step since the island's start, with its exchanges, saves and validations."""
    points = [point for point in summary.history.all() if point.starts == summary.totals.starts]
    edges = (
        [points[(len(points) - 1) * part // STEP_TIME_PARTS] for part in range(STEP_TIME_PARTS + 1)]
        if points
        else []
    )
    step_times = [(b.t - a.t) / (b.step - a.step) for a, b in pairwise(edges) if b.step > a.step]
    return usual_s(step_times or summary.latest_step_s)


def hours(value: float) -> str:
    return count(value) if value >= 100 else f"{value:.3g}"


NODE_COLUMNS = (
    Column("id", "island", count),
    Column("site", "site"),
    Column("nodes", "nodes", count),
    Column("node_hours", "node-hours used", hours),
    Column("node_hours_trained_share", "share trained", percent),
    Column("node_hours_left", "node-hours to go", hours),
)


def node_fields(summary: Summary, state: str, left_s: float | None) -> dict[str, Any]:
    """Return an island's fields of `status --json`. ``left_s`` is the run's remaining time with the running islands."""
    if not summary.node_s:
        return dict.fromkeys(column.key for column in NODE_COLUMNS[2:])
    has_estimate = left_s is not None and (state in ACTIVE or not left_s)
    return {
        "nodes": summary.nodes,
        "node_hours": summary.node_s / HOUR_S,
        "node_hours_trained_share": summary.trained_node_s / summary.node_s,
        "node_hours_left": summary.nodes * (left_s or 0.0) / HOUR_S if has_estimate else None,
    }


def node_table(islands: Sequence[Row], first: Sequence[Column] = ()) -> Table:
    """Return what the Slurm jobs of a status's ``islands`` have cost and will still cost, in the unit that centres grant."""
    rows = [row for row in islands if row.get("node_hours")]
    caption = "The hours to go assume that the sites which are running now keep running."
    return Table("Node-hours", [*first, *NODE_COLUMNS], rows, caption)
