"""The state of a run as its Lighthouse's marks show it: each site, the holders of the model, the end and the amendments.

The start rule and `status` both use it, and so do the commands that must learn of a rollback without a hub. Marks are given
oldest first, as ``net.mark_ids.marks_of_run`` returns them.
"""

import logging
import math
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.net.lighthouse_page import replica_ids
from torchtitan_diloco.net.mark_ids import marks_of_run
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.net.reachability import moved_address, needs_lighthouse
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.observe.summary.island_log import LEASE_S
from torchtitan_diloco.observe.summary.model import IslandReport, Summary
from torchtitan_diloco.observe.views.tables import Column, count
from torchtitan_diloco.outer.budget import Budget, Budgets
from torchtitan_diloco.outer.history.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.history.in_effect import (
    IN_STAGE,
    describe_request,
    settings_in_effect,
    with_pending,
    without_overruled,
    without_staged,
)
from torchtitan_diloco.outer.history.lineage import UNKNOWN_ORIGIN, origin_of, tokens_of
from torchtitan_diloco.outer.history.rollback import (
    Rollback,
    generation_of,
    is_undone,
    since,
    standing,
    united,
    unpack,
)
from torchtitan_diloco.store.events import NO_DATA
from torchtitan_diloco.store.rollbacks import News, newest_state, read_news, store_news

logger = logging.getLogger(__name__)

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
TIMEOUT_S = 5.0  # of a command's request for the marks


def marks_of_origin(marks: Sequence[Mark], began: int) -> list[Mark]:
    """Leave out the marks of other runs of the same name. Without an identity, an island or a mark fits any run."""
    return [mark for mark in marks if not began or mark.began in (0, began)]


def latest_marks(marks: Sequence[Mark]) -> dict[int, Mark]:
    return {mark.island: mark for mark in marks}


def emptied_in(marks: Sequence[Mark]) -> set[int]:
    """Return the islands that have come back without a model."""
    return {island for island, mark in latest_marks(marks).items() if mark.is_empty}


def islands_without_data(marks: Sequence[Mark]) -> set[int]:
    """Return the islands whose loaders have ended, and that have not started again since."""
    return {island for island, mark in latest_marks(marks).items() if mark.has_no_data}


def holders_in(marks: Sequence[Mark]) -> set[int]:
    """Return the islands that have had the model, and have not come back without it."""
    holders: set[int] = set()
    for mark in marks:
        if mark.is_empty:
            holders.discard(mark.island)
        else:
            holders |= {mark.island, *mark.holders}
    return holders


def has_taken_part(marks: Sequence[Mark], island: int) -> bool:
    """Return whether the island has ever had the run's model."""
    return island in holders_in([mark for mark in marks if not mark.is_empty])


def override_since(marks: Sequence[Mark], is_new: bool) -> int:
    """Return the epoch time before which an override file does not count.

    A request to start the run again does not apply to a run that has begun since, as after a request at two sites.
    """
    return max((mark.began for mark in marks if is_new), default=0)


def standing_end(marks: Sequence[Mark]) -> Mark | None:
    """Return the mark of the run's end, unless the final model is lost, or an island has rolled back or trained on since."""
    held = _still_held(marks)
    # A rollback counts even if its history is lost.
    generation = max((mark.generation for mark in marks if mark.since), default=0)
    ends = [end for end in reversed(held) if end.ended and end.generation >= generation]
    ends = [end for end in ends if not any(_reopens(mark, end) for mark in held)]
    return max(ends, key=lambda end: (end.generation, end.length, end.standing), default=None)


def _still_held(marks: Sequence[Mark]) -> list[Mark]:
    """Leave out what an island has marked before it came back without a model."""
    emptied_at = {mark.island: index for index, mark in enumerate(marks) if mark.is_empty}
    return [mark for index, mark in enumerate(marks) if index > emptied_at.get(mark.island, -1)]


def _reopens(mark: Mark, end: Mark) -> bool:
    has_gone_on = mark.standing != end.standing or mark.length > end.length
    # A job with a higher budget may have begun before the others finished.
    has_passed = mark.length > end.length and mark.standing > end.standing
    is_later = has_passed or (mark.since > end.ended and has_gone_on)
    return bool(mark.since) and is_later


def finished_islands(marks: Sequence[Mark]) -> list[int]:
    """Return the islands that hold the model of the run's ``standing_end``."""
    end = standing_end(marks)
    ends = [mark for mark in _still_held(marks) if mark.ended]
    return sorted({mark.island for mark in ends if end and mark.standing == end.standing})


def rollbacks_in(marks: Sequence[Mark]) -> tuple[Rollback, ...]:
    """Return the run's rollbacks, oldest first, also those of islands that have lost their model since."""
    return united(*(mark.rollbacks for mark in marks))


def with_news(known: News, marks: Sequence[Mark], island: int, began: int, standing: int) -> News:
    """Add what the marks tell an island whose model has this ``Origin.began`` and this standing."""
    # A run without an identity must not take a later run's rollbacks for its own.
    marks = [mark for mark in marks if mark.began == began or mark.is_empty]
    missed = since(rollbacks_in(marks), unpack(standing)[0])
    end = standing_end(marks)
    has_missed_end = end is not None and end.standing > standing and island not in finished_islands(marks)
    return News(united(known.rollbacks, missed), has_missed_end if marks else known.has_missed_end)


def requests_at(
    marks: Sequence[Mark], generation: int, rollbacks: Sequence[Rollback] = ()
) -> dict[str, dict[str, Any]]:
    """Return the amendments that any history since a generation has adopted, by id and in the order of their requests.

    Those of earlier generations do not count, because a rollback undoes amendments on purpose, unless they were
    requested after the ``rollbacks``.
    """
    found = {
        name: request
        for mark in marks
        for name, request in mark.amendments.items()
        if mark.generation >= generation or (rollbacks and not is_undone(name, mark.generation, rollbacks))
    }
    return dict(sorted(found.items()))


def budgets_at(marks: Sequence[Mark], generation: int) -> list[Budgets]:
    """Return the budgets of the histories that ``requests_at`` draws on."""
    return [mark.budgets for mark in marks if mark.generation >= generation]


def at_place(marks: Sequence[Mark], island: int) -> str:
    """Return " at PLACE" for a message, or "" if the marks do not show the island's folder."""
    place = latest_marks(marks).get(island, Mark(island)).place
    return f" at {place}" if place else ""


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
    stages = next((mark.stages for mark in latest.values() if mark.standing == best), {})
    unstaged = {name: without_staged({IN_STAGE: 0} | request, stages) for name, request in requests.items()}
    wanted = without_overruled(unstaged, budgets_at(marks, generation))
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
        yield f"Amendment: {describe_request(each['changes'])}"
    # The budget has its own line, and a file can raise it.
    if in_effect := {key: value for key, value in status["settings_in_effect"].items() if key != TOKENS}:
        yield f"In effect, whatever the files say: {describe_request(in_effect)}"
    yield "One site marks every five minutes, and a killed job leaves no mark. For losses, run `status` at a site."


def ask_lighthouse(config: RunConfig, island: int, folder: Path, checkpoints: Path) -> None:
    """Store in an island's folder what has happened to the run since its last job. Without an answer, the folder stands."""
    if not needs_lighthouse(config) or (state := newest_state(checkpoints)) is None:
        return
    try:
        address = moved_address(config) or config.lighthouse.address
        replicas = replica_ids(address, TIMEOUT_S) if address else []
        marks = marks_of_run(replicas, config.job.name, RunKey.of(config.transport)) if replicas else []
    except (Resumable, UserError) as error:
        logger.info("a rollback at another site would go unnoticed: %s", error)
        return
    began = (origin_of(state) or UNKNOWN_ORIGIN).began
    held = standing(generation_of(state), tokens_of(state))
    store_news(folder, with_news(read_news(folder), marks, island, began, held))
