"""Amendment requests: one line each in an island's ``amendments.jsonl``.

A later line withdraws a request that was reported to the user as failed, or that a rollback has undone. Another kind of
line records the generation whose history was offered a request. Whichever checkpoint the island loads, that tells a request
which a rollback undoes from one which still waits for its first slot.
"""

import json
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import unwritable
from torchtitan_diloco.outer.budget import Budgets, budgets_of
from torchtitan_diloco.outer.history.amendments import AMENDABLE, LR_SCALE, Amendment
from torchtitan_diloco.outer.history.in_effect import IN_STAGE, Request, still_wanted, without_overruled
from torchtitan_diloco.outer.history.rollback import Rollback, is_undone
from torchtitan_diloco.outer.history.stages import has_plan
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.util.files import Lines, sync

logger = logging.getLogger(__name__)


def ask(island_folder: Path, name: str, changes: dict[str, Any]) -> None:
    """Durably append a request with the unique id ``name``. Raises OSError."""
    with Lines(IslandPaths(island_folder).amendments) as file:
        file.write(json.dumps({"id": name, "changes": changes}) + "\n")
    sync(IslandPaths(island_folder).amendments)


def ask_again(
    island_folder: Path | None,
    requests: Mapping[str, Request],
    agreed: Sequence[Amendment],
    histories: Sequence[Budgets] = (),
    generation: int = 0,
) -> None:
    """Pass on the ``requests`` that another history has adopted, so that the one with the ``agreed`` amendments does too.

    They keep their ids, and so their order. A request that this island has withdrawn stays withdrawn.

    Args:
        histories: The budgets of the histories that have adopted the requests. A budget that a file has raised since is
            left out, and is withdrawn if it was requested at this island.
        generation: That of all these histories.
    """
    if island_folder is None:
        return
    histories = [*histories, budgets_of(agreed)]
    adopted = {each.id for each in agreed}
    _withdraw_overruled(island_folder, adopted, histories)
    carried = without_overruled(requests, histories)
    own = dict(_entries(island_folder))
    for name in sorted(carried.keys() - adopted):
        request = carried[name]
        # With its stage, the request yields to the later ones, also if this island has made it.
        stage = {IN_STAGE: request.get(IN_STAGE, 0)} if IN_STAGE in request or has_plan(agreed) else {}
        wanted = own[name] if name in own else still_wanted(name, request | stage, agreed)
        if wanted and wanted | stage != own.get(name):
            logger.info("this history lacks the amendment %s, so it is requested again", wanted)
            try:
                ask(island_folder, name, wanted | stage)
            except OSError as error:
                logger.warning("%s", unwritable(IslandPaths(island_folder).amendments, error))
    note_offered(island_folder.parent, requests.keys(), generation)


def note_offered(run_folder: Path, names: Collection[str], generation: int) -> None:
    """Record that a history of ``generation`` may have adopted some requests, for all islands in ``run_folder``."""
    for file in RunPaths(run_folder).island_files(IslandPaths.amendments).values() if names else ():
        offered = _offers(file.parent)
        news = [name for name in asked(file.parent) if name in names and offered.get(name, -1) < generation]
        try:
            for name in news:
                with Lines(file) as lines:
                    lines.write(json.dumps({"id": name, "offered": generation}) + "\n")
                sync(file)
        except OSError as error:
            logger.warning("%s", unwritable(file, error))


def withdraw_undone(
    island_folder: Path, rollbacks: Sequence[Rollback], surviving: Iterable[Amendment]
) -> set[str]:
    """Withdraw the requests that the rollbacks undo, and return their ids. The run would otherwise adopt them again."""
    offered = _offers(island_folder)
    absent = (asked(island_folder).keys() & offered.keys()) - {each.id for each in surviving}
    undone = {name for name in absent if is_undone(name, offered[name], rollbacks)}
    try:
        for name in sorted(undone):
            take_back(island_folder.parent, name)
    except OSError as error:
        logger.warning("%s", unwritable(IslandPaths(island_folder).amendments, error))
    return undone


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
            logger.warning("%s", unwritable(IslandPaths(island_folder).amendments, error))


def take_back(run_folder: Path, name: str) -> None:
    """Permanently withdraw a request from all islands in ``run_folder``. Raises OSError."""
    for file in RunPaths(run_folder).island_files(IslandPaths.amendments).values():
        with Lines(file) as lines:
            lines.write(json.dumps({"id": name, "taken_back": True}) + "\n")


def asked(island_folder: Path) -> dict[str, dict[str, Any]]:
    """Return the active requests by id."""
    latest = dict(_entries(island_folder))
    return {name: changes for name, changes in latest.items() if changes is not None}


def unsent_scale(island_folder: Path) -> float | None:
    """Return the latest requested ``--lr-scale``, unless the island has offered it to a slot."""
    scales = {name: changes.get(LR_SCALE) for name, changes in asked(island_folder).items()}
    latest = max((name for name, scale in scales.items() if AMENDABLE[LR_SCALE](scale)), default=None)
    return None if latest is None or latest in _offers(island_folder) else scales[latest]


def _entries(island_folder: Path) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """Yield each request's id and changes, or None for a withdrawal."""
    for name, line in _lines(island_folder):
        if line.get("taken_back"):
            yield name, None
        elif isinstance(line.get("changes"), dict):
            yield name, line["changes"]


def _offers(island_folder: Path) -> dict[str, int]:
    """Return the latest generation that ``note_offered`` has recorded, by id."""
    return {name: line["offered"] for name, line in _lines(island_folder) if type(line.get("offered")) is int}


def _lines(island_folder: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each line with its id. Truncated lines are skipped."""
    try:
        file = IslandPaths(island_folder).amendments
        lines = file.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:  # missing file or transient error
        return
    for line in lines:
        try:
            content = json.loads(line)
            yield str(content["id"]), content
        except (ValueError, KeyError, TypeError):
            continue
