"""Conditions that threaten a run's result. ``find_alerts`` is the only judge of a run and its islands.

The verdict, `status --check`, the pushed messages, /metrics and `report` all follow from its list, whether the run was read
from folders, from a hub or from a Lighthouse's marks.

An island raises what only it can know with ``Trace.alert``, and the hub with ``hub.health``. The rules here derive the rest
from the run's summaries, so an alert ends as soon as its cause does. To add one, add a rule to ``RULES``.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from torchtitan_diloco.config.traits import method_traits, transport_traits
from torchtitan_diloco.observe.summary.model import ACTIVE, IslandReport, Run, Summary
from torchtitan_diloco.observe.views.completion import has_ended
from torchtitan_diloco.observe.views.losses import (
    diverged_held_out,
    diverged_training,
    lacks_final_validation,
    rising_held_out,
)
from torchtitan_diloco.observe.views.states import (
    WARMUP_S,
    WHY_AWAY,
    current,
    has_died,
    is_finished,
    judge_island,
    running,
    state_of,
)
from torchtitan_diloco.observe.views.tokens import accounts_of, large_losses
from torchtitan_diloco.store.events import (
    ALL_REJECTED,
    MILESTONE_COMMAND,
    MISSED_STAGE,
    MISSING_SOURCE,
    NO_DATA,
    NOT_JOINED,
)
from torchtitan_diloco.util.units import duration

KINDS = (
    "diverged", "held_out", "different_models", ALL_REJECTED, "outlier", "lost_work", "no_merge", "optimizer", "failed",
    "disk", "checkpoint", "milestone", "certificate", "link", "alone", "final_average", "load_step",
    "hub_behind", "slow_rank", "fewer_nodes", "hub_crashed", "mirror", "amend", "unmerged", "site_gone", "hub_reset",
    NOT_JOINED, "fork", "probation", "site_behind", "stale", "thread", "milestone_command", "share", NO_DATA,
    MISSING_SOURCE, MISSED_STAGE, "few_cores",
)  # fmt: skip
"""The kinds of this package. Plug-ins may raise others."""
OF_THE_RESULT = (
    "diverged",
    "held_out",
    "different_models",
    "final_average",
    "probation",
    "milestone_command",
    MISSED_STAGE,
)
"""The kinds that still matter once the run has finished."""
ONE_OFF = ("discarded_steps",)
"""The kinds that report an event, and that nothing clears."""

MERGE_INTERVALS, MERGE_S, SPOOL_MERGE_S = 3, 900.0, 7200.0
"""A merge is overdue after this many sync intervals, and no sooner than this; a spool's mirror may run rarely."""
REJECTED_INTERVALS = 8
"""Sync intervals for which a rejected delta is an alert."""
ABANDONED_S = 3 * 86400.0
"""An island that has been away for this long may never return to clear its alerts."""


@dataclass(frozen=True, slots=True)
class Alert:
    """A warning about a run.

    Attributes:
        island: The island concerned; None for the run or its hub.
        active: Whether it needs attention now. If not, it is a remark about the past or about what cannot be seen from here.
    """

    kind: str
    message: str
    island: int | None = None
    active: bool = True


def find_alerts(run: Run) -> list[Alert]:
    """Return the alerts of a run and its islands. The run needs attention if any of them is active."""
    found = [alert for rule in RULES for alert in rule(run)]
    found.sort(key=lambda alert: alert.kind != ALL_REJECTED)  # the others are its consequences
    if has_ended(run):
        return [alert if alert.kind in OF_THE_RESULT else replace(alert, active=False) for alert in found]
    return found


def alerts_of(run: Run) -> list[str]:
    """Return the messages of all alerts, active or not."""
    return [alert.message for alert in find_alerts(run)]


def alert_line(kind: str, message: str) -> str:
    return f"alert [{kind}]: {message}"


def has_diverged(run: Run) -> bool:
    """Whether the run's model has diverged, as opposed to the local weights of one island."""
    return any(alert.kind == "diverged" and alert.island is None for alert in _losses(run))


# ---- the model -------------------------------------------------------------------------------------------------------


def _losses(run: Run) -> Iterator[Alert]:
    islands, remedy = current(run), "; check each island's settings, and see `torchtitan-diloco rollback`"
    # Every island validates the global model, if there is one. Its training loss is that of its own weights.
    models: dict[int | None, list[IslandReport]] = {None: list(run.islands.values())}
    if method_traits(run.method).standalone and len(islands) > 1:
        models = {island: [run.islands[island]] for island in islands}
    held_out = {i: text for i, reports in models.items() if (text := diverged_held_out(reports))}
    training = {i: text for i, one in islands.items() if (text := diverged_training(one))}
    if len(held_out) == len(models):
        yield Alert("diverged", next(iter(held_out.values())) + remedy)
    elif training and len(training) == len(islands) and _speak_for_the_model(run, islands):
        yield Alert("diverged", training[max(training, key=lambda i: islands[i].last_slot)] + remedy)
    else:
        for island in islands:
            if text := held_out.get(island) or training.get(island, ""):
                yield Alert("diverged", f"island {island}: {text}; check its settings and its nodes", island)
        for owner, reports in models.items():
            if owner not in held_out and (text := rising_held_out(reports)):
                yield Alert("held_out", text if owner is None else f"island {owner}: {text}", owner)


def _speak_for_the_model(run: Run, islands: dict[int, Summary]) -> bool:
    """Whether the training losses of these islands are the best evidence, with no later validation and no other island."""
    validated = any(one.is_validated() for one in islands.values())
    merged = _last_participants(islands.values())
    return not validated and (merged <= islands.keys() or len(run.islands) == 1)


def _last_participants(islands: Iterable[Summary]) -> set[int]:
    """Return the participants of each island's latest merge."""
    return {i for one in islands for merge in one.merges[-1:] for i in merge.participants}


def _final_validation(run: Run) -> Iterator[Alert]:
    if lacks_final_validation(run):
        text = (
            "the final model was not validated, so the latest held-out loss is that of an earlier step; "
            "score it with `torchtitan-diloco eval`"
        )
        yield Alert("held_out", text, active=False)


def _ended_on_probation(run: Run) -> Iterator[Alert]:
    islands = current(run).values()
    if not is_finished(run) or any(one.guard_state != "probation" for one in islands):
        return
    # A site's folder does not show the islands elsewhere, which may have trained to the end.
    merged = _last_participants(islands)
    if merged <= run.summaries().keys():
        yield Alert(
            "probation",
            "the run ended with every island on probation after a rejection by the guard, so its last steps are not "
            "in the model; check the learning rate, and see the merged tokens in `torchtitan-diloco status`",
        )


def _different_models(run: Run) -> Iterator[Alert]:
    final = {i: one.digest for i, one in run.summaries().items() if one.state == "done" and one.digest}
    last = max((slot for slot, _ in final.values()), default=None)
    digests = {island: digest[:10] for island, (slot, digest) in final.items() if slot == last}
    if len(set(digests.values())) > 1:
        listed = ", ".join(f"island {island}: {digest}" for island, digest in digests.items())
        yield Alert(
            "different_models",
            f"the islands ended with different models ({listed}); compare them with `torchtitan-diloco eval`",
        )


# ---- progress --------------------------------------------------------------------------------------------------------


def _rejected_deltas(run: Run) -> Iterator[Alert]:
    """Report the rejections that the islands have seen of others, whose own alerts may be at another site."""
    summaries = run.summaries()
    recent: dict[int, int] = {}
    for summary in current(run).values():
        for island, (_, slot) in summary.rejections.items():
            if summary.last_slot - slot < REJECTED_INTERVALS * summary.fragments:
                recent[island] = max(slot, recent.get(island, slot))
    for island, slot in sorted(recent.items()):
        if island not in summaries or "outlier" not in summaries[island].alerts:
            text = f"island {island}: its delta for slot {slot:,} was rejected as an outlier; see that island's log"
            yield Alert("outlier", text, island)


def _pending_corrections(run: Run) -> Iterator[Alert]:
    """A waiting job may look again only after hours, and until then its alert keeps asking for `amend`."""
    at_hub = run.hub_state.pending_scale if run.hub_state else None
    for island, report in run.islands.items():
        scale = report.pending_scale or at_hub
        if scale and ALL_REJECTED in report.summary.alerts:
            text = f"island {island}: `amend --lr-scale {scale:g}` is pending; its next start takes it if it is lower"
            yield Alert(ALL_REJECTED, text, island, active=False)


def _lost_work(run: Run) -> Iterator[Alert]:
    summaries = run.summaries()
    for island, counts in accounts_of(run).items():
        for message, recent in large_losses(island, counts, summaries[island]):
            yield Alert("lost_work", message, island, recent and not _is_abandoned(run, island))


def _no_recent_merge(run: Run) -> Iterator[Alert]:
    summaries = run.summaries()
    known = [one for one in current(run).values() if one.sync_every]
    if not known or method_traits(run.method).standalone or is_finished(run):
        return
    reports = [run.islands[island] for island in summaries]
    ages = [
        r.summary.totals.t + r.quiet_s - r.summary.merge_t for r in reports if r.summary.merge_t is not None
    ]
    if run.hub is not None and run.hub.merge_age_s is not None:
        ages.append(run.hub.merge_age_s)
    least_s = SPOOL_MERGE_S if any(transport_traits(one.transport).hub_files for one in known) else MERGE_S
    limit_s = max(least_s, *(MERGE_INTERVALS * one.usual_interval_s() for one in known))
    if ages:
        age_s = min(ages)
    else:
        age_s, limit_s = max(r.summary.totals.t + r.quiet_s for r in reports), limit_s + WARMUP_S
    # An island that has left the queue needs time for its first slot. One that keeps crashing gets none.
    resumed = [run.islands[island] for island in running(run)]
    if age_s <= limit_s or (resumed and all(_since_resuming(r) <= limit_s + WARMUP_S for r in resumed)):
        return
    states = {island: state_of(report) for island, report in run.islands.items()}
    listed = ", ".join(f"island {island} is {state}" for island, state in states.items())
    if (
        run.hub is None
        and "unknown" in states.values()
        and set(states.values()).isdisjoint((*ACTIVE, "failed"))
    ):
        text = f"this site has been out of the run for {duration(age_s)}, and cannot see whether the others merge"
        yield Alert("no_merge", text, active=False)
    elif not resumed and not any(report.alive for report in reports):
        # The sites may be queued or paused. `site_gone` and `failed` report those that are not.
        text = f"no merge for {duration(age_s)}: no island is running ({listed})"
        yield Alert("no_merge", text, active=False)
    else:
        yield Alert("no_merge", f"no merge for {duration(age_s)} ({listed}); check the hub and the links")


def _since_resuming(report: IslandReport) -> float:
    summary = report.summary
    if summary.resumed_t is None or summary.resumed_t < (summary.merge_t or 0.0):
        return math.inf
    return summary.totals.t + report.quiet_s - summary.resumed_t


def _unmerged_or_gone(run: Run) -> Iterator[Alert]:
    is_over = has_ended(run)
    for island, report in run.islands.items():
        found = {} if report.retired else judge_island(run, island)
        if method_traits(run.method).standalone:
            found.pop("unmerged", None)
        if is_over:  # a site that was queued at the end is not worth a remark
            found.pop("site_gone", None)
            if has_died(run, island):
                step = report.summary.totals.step
                found["site_gone"] = f"died at step {step:,}, and did not return before the run ended"
        for kind, text in found.items():
            yield Alert(kind, f"{report.summary.name(island)} {text}", island)


def _failed_islands(run: Run) -> Iterator[Alert]:
    for island, summary in run.summaries().items():
        if summary.state == "failed" and NO_DATA not in summary.alerts:
            text = f"island {island} has failed and will not restart by itself: {summary.reason}"
            yield Alert("failed", text, island, not run.islands[island].retired)


# ---- settings, and alerts raised elsewhere ---------------------------------------------------------------------------


def different_optimizers(run: Run) -> Iterator[Alert]:
    """Compare the running islands. One that has stopped may return with other settings, so it is only a remark."""
    if method_traits(run.method).standalone:
        return
    for islands, active in ((running(run), True), (run.summaries(), False)):
        settings = {island: one.optimizer for island, one in islands.items() if one.optimizer}
        differences = []
        for key in dict.fromkeys(key for one in settings.values() for key in one):
            values = {island: one[key] for island, one in settings.items() if key in one}
            if len(set(values.values())) > 1:
                differences.append(f"{key} is " + ", ".join(f"{v} on island {i}" for i, v in values.items()))
        if differences:
            yield Alert("optimizer", f"the inner optimizers differ: {'; '.join(differences)}", active=active)
            return


def _raised_by_islands(run: Run) -> Iterator[Alert]:
    ends = {i: (one.origin or 0) + one.totals.t for i, one in run.summaries().items() if one.state == "done"}
    for island, summary in run.summaries().items():
        merged = (summary.origin or 0) + (summary.merge_t or 0)  # after an earlier end, the run was extended
        returned = {i for i, end in ends.items() if end >= merged}
        for kind, text in summary.alerts.items():
            if kind == MILESTONE_COMMAND and summary.absent_publisher in returned:
                continue  # the island that runs the command has finished since, and reports for itself
            outlasts_queue = kind in (*WHY_AWAY, MISSING_SOURCE)
            has_expired = run.islands[island].retired if outlasts_queue else _is_abandoned(run, island)
            yield Alert(kind, f"island {island}: {text}", island, kind not in ONE_OFF and not has_expired)


def _raised_by_the_hub(run: Run) -> Iterator[Alert]:
    """Use the hub's own report, or else what it has told the islands that are running."""
    if run.hub is not None:
        raised = run.hub.alerts
    else:
        raised = {kind: text for one in running(run).values() for kind, text in one.hub_alerts.items()}
    is_seen_here = any(alert.active for alert in different_optimizers(run))
    for kind, text in raised.items():
        if kind != "optimizer" or not is_seen_here:
            yield Alert(kind, text)


def _raised_by_the_lighthouse(run: Run) -> Iterator[Alert]:
    if run.lighthouse_alert:
        yield Alert("thread", f"the Lighthouse: {run.lighthouse_alert}; see its log, and restart it")
    if unseen := run.marked.keys() - run.summaries().keys():
        yield from (alert for alert in find_alerts(Run(run.name, run.marked)) if alert.island in unseen)


def _is_abandoned(run: Run, island: int) -> bool:
    return run.islands[island].retired or run.islands[island].quiet_s > ABANDONED_S


RULES: tuple[Callable[[Run], Iterator[Alert]], ...] = (
    _losses,
    _final_validation,
    _ended_on_probation,
    _different_models,
    _rejected_deltas,
    _lost_work,
    _no_recent_merge,
    _unmerged_or_gone,
    _failed_islands,
    different_optimizers,
    _raised_by_islands,
    _pending_corrections,
    _raised_by_the_hub,
    _raised_by_the_lighthouse,
)
