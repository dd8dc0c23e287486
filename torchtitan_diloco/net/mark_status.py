"""The state of a run as its Lighthouse knows it: each site, the holders of the newest model, and the amendments."""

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
from torchtitan_diloco.net.run_marks import Mark
from torchtitan_diloco.observe.views.tables import Column, count
from torchtitan_diloco.outer.amendment_requests import describe
from torchtitan_diloco.outer.amendments import TOKENS, Amendment
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.settings_in_effect import settings_in_effect, with_pending, without_overruled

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
        return "stopped"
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
    yield "A training site marks every five minutes, and a killed job leaves no mark. For losses, run `status` at a site."
