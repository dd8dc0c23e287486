"""Amendment requests: one line each in an island's ``amendments.jsonl``.

A later line withdraws a request that was reported to the user as failed.
"""

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.durable import Lines, sync
from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.outer.amendments import Amendment
from torchtitan_diloco.outer.budget import Budgets, budgets_of
from torchtitan_diloco.outer.settings_in_effect import Request, still_wanted, without_overruled

logger = logging.getLogger(__name__)

FILE = "amendments.jsonl"


def ask(island_folder: Path, name: str, changes: dict[str, Any]) -> None:
    """Durably append a request with the unique id ``name``. Raises OSError."""
    with Lines(island_folder / FILE) as file:
        file.write(json.dumps({"id": name, "changes": changes}) + "\n")
    sync(island_folder / FILE)


def ask_again(
    island_folder: Path | None,
    requests: Mapping[str, Request],
    agreed: Sequence[Amendment],
    histories: Sequence[Budgets] = (),
) -> None:
    """Pass on the ``requests`` that another history has adopted, so that the one with the ``agreed`` amendments does too.

    They keep their ids, and so their order. A request that this island has withdrawn stays withdrawn.

    Args:
        histories: The budgets of the histories that have adopted the requests. A budget that a file has raised since is
            left out, and is withdrawn if it was requested at this island.
    """
    if island_folder is None:
        return
    histories = [*histories, budgets_of(agreed)]
    adopted = {each.id for each in agreed}
    _withdraw_overruled(island_folder, adopted, histories)
    requests = without_overruled(requests, histories)
    known = adopted | {name for name, _ in _entries(island_folder)}
    for name in sorted(requests.keys() - known):
        if wanted := still_wanted(name, requests[name], agreed):
            logger.info("this history lacks the amendment %s, so it is requested again", wanted)
            try:
                ask(island_folder, name, wanted)
            except OSError as error:
                logger.warning("%s", unwritable(island_folder / FILE, error))


def _withdraw_overruled(island_folder: Path, adopted: set[str], histories: Sequence[Budgets]) -> None:
    own = {name: request for name, request in asked(island_folder).items() if name not in adopted}
    for name, rest in without_overruled(own, histories).items():
        if rest == own[name]:
            continue
        logger.warning("the budget of amendment %s is dropped, because a file has raised the budget", name)
        try:
            if rest:
                ask(island_folder, name, rest)
            else:
                take_back(island_folder.parent, name)
        except OSError as error:
            logger.warning("%s", unwritable(island_folder / FILE, error))


def take_back(run_folder: Path, name: str) -> None:
    """Permanently withdraw a request from all islands in ``run_folder``. Raises OSError."""
    for file in run_folder.glob(f"island-*/{FILE}"):
        with Lines(file) as lines:
            lines.write(json.dumps({"id": name, "taken_back": True}) + "\n")


def asked(island_folder: Path) -> dict[str, dict[str, Any]]:
    """Return the active requests by id."""
    latest = dict(_entries(island_folder))
    return {name: changes for name, changes in latest.items() if changes is not None}


def _entries(island_folder: Path) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """Yield each line's id and changes, or None for a withdrawal. Truncated lines are skipped."""
    try:
        lines = (island_folder / FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:  # missing file or transient error
        return
    for line in lines:
        try:
            request = json.loads(line)
            yield str(request["id"]), None if request.get("taken_back") else dict(request["changes"])
        except (ValueError, KeyError, TypeError, AttributeError):
            continue
