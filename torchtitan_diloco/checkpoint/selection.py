"""Which checkpoint a start goes on from: the newest that is complete and undamaged. What is not is named, and left alone."""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.checkpoint.commit_marker import (
    DELETED,
    SEAL,
    UNFINISHED,
    CommitMarker,
    Found,
    broken,
    checkpoints,
    publish,
    step_of,
)
from torchtitan_diloco.checkpoint.saving import OF_RANK, Ranks
from torchtitan_diloco.errors import Absent
from torchtitan_diloco.observe.reading import EventTail

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Choice:
    """seal: of the checkpoint to load; None: the island has none. excludes: whether ``exclude_from_loading`` has yet to be
    obeyed. goes_back: whether ``load_step`` gives up what the island has saved since."""

    seal: CommitMarker | None
    excludes: bool
    goes_back: bool = False


def choose(
    folder: Path, asked: Mapping[str, Any], required: bool, ranks: Ranks, delete: Callable[[Path], None]
) -> Choice:
    """On all ranks together, which share the reading. required: there has to be one.

    Raises UserError, naming what is wrong with each, where there were complete checkpoints and none can be used: nobody is to
    find out days later that a run has begun anew.
    """
    found: list[Found] = ranks.tell(_tidy(folder, delete) if ranks.rank == 0 else None)
    newest = next((one.seal for one in found if one.seal), None)
    obeyed = newest.asked if newest else {}
    step = asked["load_step"] if obeyed.get("load_step") != asked["load_step"] else -1
    excludes = step != -1 or obeyed.get("exclude_from_loading") != asked["exclude_from_loading"]
    wrong = []
    for one in sorted(found, key=lambda one: one.seal is not None):  # the newest; but first those to be named
        if step not in (-1, step_of(one.path)):
            continue
        why = _why_not(one, ranks)
        if not why and one.seal:
            return Choice(one.seal, excludes, step != -1 and one.seal != newest)
        wrong.append(f"{one.path.name} ({why})")
        if ranks.rank == 0:
            logger.warning("checkpoint.folder: %s is not used, and left as it is: %s", one.path, why)
    if step != -1:
        there = ", ".join(str(one.seal.step) for one in found if one.seal) or "none"
        what = f"cannot be used: {wrong[0]}" if wrong else "does not exist"
        raise Absent(
            f"checkpoint.load_step: step {step} in {folder} {what}; complete ones are of steps: {there}"
        )
    if any(not one.path.name.startswith(UNFINISHED) for one in found):
        raise Absent(
            f"checkpoint.folder: {folder} holds no checkpoint to go on from: {', '.join(wrong)}; put a copy there, or move "
            'them away and set checkpoint.load = "optional" to take the state of the other islands or, without any, begin '
            "anew; a checkpoint of plain TorchTitan belongs elsewhere, with checkpoint.initial_load_path naming it"
        )
    if required:
        raise Absent(
            f'checkpoint.load = "required": there is no checkpoint in {folder}; see whether its file system is mounted, or '
            'set it to "auto" to begin anew'
        )
    return Choice(None, True)


def require_none_before(folder: Path, island: Path | None, ranks: Ranks) -> None:
    """Raises UserError where there is no checkpoint any more, though the island has saved some: a file system that is not
    mounted, or a purge, is not to cost a run its weeks. island: its folder, on the first rank."""
    events = EventTail(island / "events.jsonl").read() if island is not None else ()
    step = ranks.tell(max((int(e["step"]) for e in events if e["event"] == "checkpoint"), default=0))
    if step:
        raise Absent(
            f"checkpoint.folder: {folder} holds no checkpoint, though this island has saved step {step}; see whether its "
            'file system is mounted, and put a copy there, or set checkpoint.load = "optional" to take the state of the '
            "other islands or, without any, begin anew"
        )


def _tidy(folder: Path, delete: Callable[[Path], None]) -> list[Found]:
    """End what a start that was killed had begun: a deletion, and the naming of a complete checkpoint."""
    with suppress(OSError):  # it may be read-only
        for path in folder.glob(f"{DELETED}*"):
            delete(path)
        for path in folder.glob(f"{UNFINISHED}*/{SEAL}"):
            if replaced := publish(path.parent, folder / path.parent.name.removeprefix(UNFINISHED)):
                delete(replaced)
    return checkpoints(folder)


def _why_not(one: Found, ranks: Ranks) -> str:
    if one.seal is None:
        return one.why_not
    if not one.seal.is_resumable:
        return "it holds the model only (checkpoint.last_save_model_only)"
    names = _share(sorted(one.seal.files), ranks)
    return next(filter(None, ranks.collect(broken(one.path, one.seal.files, names))), "")


def _share(names: Sequence[str], ranks: Ranks) -> list[str]:
    """The files that this rank looks at: those it will load, where as many ranks have saved them, and some of the others."""
    whose = [int(found[1]) if (found := OF_RANK.match(name)) else i for i, name in enumerate(names)]
    return [name for name, rank in zip(names, whose, strict=True) if rank % ranks.size == ranks.rank]
