"""The state of a run as its Lighthouse knows it: each site, the holders of the newest model, and the amendments."""

import math
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torchtitan_diloco.net.mark_queries import (
    budgets_at,
    finished_islands,
    holders_in,
    latest_marks,
    requests_at,
)
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.observe.summary.island_log import LEASE_S
from torchtitan_diloco.observe.summary.model import IslandReport, Summary
from torchtitan_diloco.observe.views.tables import Column, count
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.history.amendment_requests import describe
from torchtitan_diloco.outer.history.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.history.in_effect import settings_in_effect, with_pending, without_overruled
from torchtitan_diloco.store.events import NO_DATA

MARK_DELAY_S = 7200.0
"""The silence that marks alone cannot tell from training, because an island marks only after a merge."""
OUT_OF_DATA = "its data has ended, so it trains no more; let its loader repeat, or give it more data"
_HEARTBEAT = re.compile(r"island_(\d+):")

COLUMNS = (
    Column("id", "island"),
    Column("site", "site"),
    Column("state", "at its last mark"),
    Column("marked_at", "marked (UTC)", lambda when: time.strftime("%Y-%m-%d %H:%M", time.gmtime(when))),
    Column("tokens_merged", "tokens in its model", count),
    Column("place", "folder"),
)


def marks_status(
    name: str, marks: Sequence[Mark], sites: Mapping[int, str], tokens: int | None
) -> dict[str, Any]:
    """Return the fields of `status --json` on the Lighthouse's host.

    Args:
        sites, tokens: The islands' sites and the token budget, as the run's file gives them.
    """
    latest = latest_marks(marks)
    finished = finished_islands(marks)
    best = max((mark.standing for mark in latest.values()), default=0)
    generation = max((mark.generation for mark in latest.values()), default=0)
    requests = requests_at(marks, generation)
    wanted = without_overruled(requests, budgets_at(marks, generation))
    in_effect = settings_in_effect(dict.fromkeys(_keys_in(wanted)), with_pending((), wanted))
    budget = in_effect.get(TOKENS) or _configured_budget(list(latest.values()), tokens)
    return {
        "run": name,
        "source": "lighthouse",
        "is_finished": bool(finished),
        "holders": finished or sorted(island for island, mark in latest.items() if 0 < mark.standing == best),
        "token_budget": budget or None,
        "islands": [
            _row(island, latest.get(island), sites.get(island, ""), finished)
            for island in sorted({*sites, *latest, *holders_in(marks)})
        ],
        "amendments": [{"id": name, "changes": request} for name, request in requests.items()],
        "settings_in_effect": {key: in_effect[key] for key in _keys_in(wanted)},
    }


def marked_reports(
    marks: Sequence[Mark], status: Mapping[str, Any], ages: Mapping[str, float] | None, now: float
) -> dict[int, IslandReport]:
    """Return the islands that have left a mark, in the form in which ``find_alerts`` judges them.

    Args:
        status: The result of ``marks_status``.
        ages: The seconds since each replica's last heartbeat; None if the Lighthouse does not answer.
    """
    latest = latest_marks(marks)
    rows = {row["id"]: row for row in status["islands"]}
    mark_ages = {island: max(0.0, now - (mark.sent or now)) for island, mark in latest.items()}
    training = [island for island in latest if rows[island]["state"] == "training"]
    reports = {}
    for island, mark in latest.items():
        heard_s = _heartbeat_age(island, ages or {})
        summary = Summary(origin=mark.sent, site=rows[island]["site"] or None, state="stopped")
        summary.is_chain_stopped = mark.left_for == "pause"
        summary.budget = status["token_budget"] and (status["token_budget"], mark.tokens)
        report = reports[island] = IslandReport(summary, min(mark_ages[island], heard_s))
        if status["is_finished"]:
            summary.state = "done" if island in status["holders"] else "stopped"
        elif mark.has_no_data:
            summary.alerts = {NO_DATA: OUT_OF_DATA}
        elif island in training and ages is None:
            # One of the training islands marks for all of them.
            summary.state = "training"
            report.quiet_s = min(mark_ages[each] for each in training)
            report.delay_s = MARK_DELAY_S
        elif report.quiet_s < LEASE_S and not (mark.has_left and mark_ages[island] < LEASE_S):
            summary.state = "training" if island in training else "waiting"
        elif island in training or mark.left_for == "failure":
            summary.state = "down"
    return reports


def _heartbeat_age(island: int, ages: Mapping[str, float]) -> float:
    """Return the seconds since the latest heartbeat of any of an island's incarnations."""
    named = ((_HEARTBEAT.match(replica), age_s) for replica, age_s in ages.items())
    return min((age_s for name, age_s in named if name and int(name[1]) == island), default=math.inf)


def _configured_budget(marks: Sequence[Mark], tokens: int | None) -> int:
    """Return the budget of a run in which the files decide it. ``tokens`` is that of the file here."""
    if not tokens:
        return 0
    if budgets := max(marks, key=lambda mark: mark.standing, default=Mark(0)).budgets:
        adopted = [Amendment(name, 0, {TOKENS: [0, value]}) for name, value in budgets]
        files = [tokens, *(mark.length for mark in marks)]
        return max(Budget(each).in_effect(adopted).tokens for each in files if each)
    return max([tokens, *(mark.length for mark in marks)])


def _keys_in(requests: Mapping[str, Mapping[str, Any]]) -> list[str]:
    return sorted({key for request in requests.values() for key in request})


def _row(island: int, mark: Mark | None, site: str, finished: Sequence[int]) -> dict[str, Any]:
    known = mark or Mark(island)
    return {
        "id": island,
        "site": site,
        "state": "finished" if island in finished else _state(mark),
        "marked_at": known.sent or None,
        "tokens_merged": known.tokens or None,
        "place": known.place,
    }


def _state(mark: Mark | None) -> str:
    if mark is None:
        return "no mark yet"
    if mark.is_empty:
        return "without a model"
    if mark.has_no_data:
        return "out of data"
    if mark.has_left or mark.ended:
        return {"failure": "down", "pause": "paused"}.get(mark.left_for, "stopped")
    return "training" if mark.since else "waiting"


def marks_lines(status: Mapping[str, Any]) -> Iterator[str]:
    """Say who holds the model, and which amendments the run has."""
    holders = " and ".join(f"island {island}" for island in status["holders"])
    if not holders:
        yield "No island is known to hold a model."
    elif status["is_finished"]:
        yield f"The run has finished. The final model is at {holders}."
    else:
        yield f"The newest model is at {holders}."
    if budget := status["token_budget"]:
        yield f"The token budget is {budget:,}."
        merged = max((row["tokens_merged"] or 0 for row in status["islands"]), default=0)
        if status["is_finished"] and 0 < merged < budget:
            yield f"The final model has only {merged:,} tokens, so a job with this file would train on."
    for each in status["amendments"]:
        yield f"Amendment: {describe(each['changes'])}"
    # The budget has its own line, and a file can raise it.
    if in_effect := {key: value for key, value in status["settings_in_effect"].items() if key != TOKENS}:
        yield f"In effect, whatever the files say: {describe(in_effect)}"
    yield "One site marks every five minutes, and a killed job leaves no mark. For losses, run `status` at a site."
