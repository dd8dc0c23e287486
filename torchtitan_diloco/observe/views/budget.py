"""A run's progress towards its token budget, and a warning for runs that need one."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.observe.summary.model import Run, Summary
from torchtitan_diloco.observe.views.shares import RecentMerges
from torchtitan_diloco.observe.views.states import advancing, state_of, tokens_per_s
from torchtitan_diloco.observe.views.tables import Row
from torchtitan_diloco.outer.budget import other_budget
from torchtitan_diloco.util.units import duration

FASTER = 0.8
"""An island drives the clock if its step takes less than this share of another's."""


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
        budget, merged = hub.budget_tokens, hub.merged_tokens or 0
    elif not reports or is_outdated:
        return dict.fromkeys(("budget_tokens", "budget_merged", "budget_share", "time_left_s"))
    elif method_traits(run.method).standalone:  # every island spends a budget of its own
        last = min(reports, key=lambda i: reports[i][1] / reports[i][0])
        (budget, merged), rate = reports[last], active.get(last, 0.0)
    else:
        budget, merged = max((reports[i] for i in known or reports), key=lambda report: report[::-1])
    has_ended = merged >= budget or set(states.values()) - {"retired"} == {"done"}
    return {
        "budget_tokens": budget,
        "budget_merged": merged,
        "budget_share": merged / budget,
        "time_left_s": 0.0 if has_ended else (budget - merged) / rate if rate else None,
    }


def _visible_share(run: Run, active: Iterable[int]) -> float:
    """Return the share of the recent tokens that the known islands have. A site's folder lacks the other sites'.

    Logs without token counts give the share of the merge weight instead.
    """
    known, merges = run.summaries(), [merge for i in active for merge in run.islands[i].summary.merges]
    weights = [pair for merge in merges for pair in zip(merge.participants, merge.weights, strict=False)]
    visible, recent = sum(weight for island, weight in weights if island in known), RecentMerges(run)
    shares = [recent.fields(island)["token_share"] for island in known]
    if visible and any(island not in known for island, _ in weights) and None not in shares and sum(shares):
        return min(1.0, float(sum(shares)))
    return visible / sum(weight for _, weight in weights) if visible else 1.0


def _merged_share(summary: Summary) -> float:
    """Return the share of an island's tokens that is not overwritten, the only loss that recurs in every slot."""
    account = summary.account
    return 1 - account.lost.get("overwrite", 0) / account.trained if account and account.trained else 1.0


def progress_text(status: Row) -> str:
    """Describe the progress, or return "" for a run without a budget."""
    if not status.get("budget_tokens"):
        return ""
    text = f"{status['budget_share']:.1%} of the budget of {status['budget_tokens']:,} tokens"
    return f"{text}, about {duration(status['time_left_s'])} left" if status["time_left_s"] else text


def minor_clock(paces: Mapping[int, tuple[float, int]]) -> Iterator[Finding]:
    """Warn if the island with the shortest step, which sets the run's pace, trains fewer tokens than a slower one.

    Args:
        paces: Island -> seconds and tokens of a step.
    """
    rates = {i: tokens / step_s for i, (step_s, tokens) in paces.items() if step_s > 0 and tokens}
    if not rates:
        return
    fast, large = min(rates, key=lambda i: paces[i][0]), max(rates, key=rates.__getitem__)
    if (ratio := paces[fast][0] / paces[large][0]) < FASTER:
        yield (
            Finding(
                f"island {fast} trains {rates[fast] / sum(rates.values()):.0%} of the tokens, but its short steps use up "
                f"training.steps and the learning-rate schedule, so island {large} makes only {ratio:.0%} of those steps",
                "set training.tokens to train to a token budget",
                key="training.tokens",
            )
        )


def budget_warnings(run: Run) -> Iterator[str]:
    summaries = run.summaries()
    for island, one in summaries.items():
        if run.islands[island].retired:
            continue
        if one.budget and one.configured_budget and one.configured_budget != one.budget[0]:
            yield f"island {island}: {other_budget(one.configured_budget, one.budget[0])}"
    follows_fastest = method_traits(run.method).hub_clock or any(one.stride for one in summaries.values())
    if follows_fastest and not any(one.budget for one in summaries.values()):
        yield from minor_clock({i: (one.step_s, one.step_tokens) for i, one in summaries.items()})
