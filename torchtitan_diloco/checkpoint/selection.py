"""Select the newest intact checkpoint to resume from. Unusable ones are logged and left in place."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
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
    """The selected checkpoint.

    Attributes:
        seal: Its commit marker; None if the island has no checkpoint.
        excludes: Whether ``exclude_from_loading`` has yet to be applied.
        goes_back: Whether ``load_step`` discards later progress.
        is_asked: Whether ``load_step`` has selected it.
    """

    seal: CommitMarker | None
    excludes: bool
    goes_back: bool = False
    is_asked: bool = False


def choose(
    folder: Path,
    asked: Mapping[str, Any],
    required: bool,
    ranks: Ranks,
    delete: Callable[[Path], None],
    discarded: Collection[Path] = (),
    ends_run: Callable[[int, Path], bool] = lambda step, folder: False,
) -> Choice:
    """Select a checkpoint. Call on all ranks, which verify the files in parallel.

    Those that a requested rollback has ``discarded`` are the last resort. A checkpoint of the model alone is selected
    only if it ``ends_run``, because an earlier one would train the end of that run again.

    Raises:
        UserError: No checkpoint is usable, although one is ``required`` or was completed earlier. A run must not silently
            restart from scratch.
    """
    found: list[Found] = ranks.tell(_tidy(folder, delete) if ranks.rank == 0 else None)
    newest = next((one.seal for one in found if one.seal), None)
    obeyed = newest.asked if newest else {}
    step = asked["load_step"] if obeyed.get("load_step") != asked["load_step"] else -1
    excludes = step != -1 or obeyed.get("exclude_from_loading") != asked["exclude_from_loading"]
    wrong = []
    for one in sorted(
        found, key=lambda one: (one.seal is not None, one.path in discarded)
    ):  # log incomplete ones, then try the newest
        if step not in (-1, step_of(one.path)):
            continue
        why = _rejection_reason(one, ranks, ends_run)
        if not why and one.seal:
            return Choice(one.seal, excludes, step != -1 and one.seal != newest, step != -1)
        wrong.append(f"{one.path.name} ({why})")
        if ranks.rank == 0:
            logger.warning("checkpoint.folder: %s is not used, and left as it is: %s", one.path, why)
    if step != -1:
        there = ", ".join(str(one.seal.step) for one in found if one.seal) or "none"
        what = f"cannot be used: {wrong[0]}" if wrong else "does not exist"
        raise Absent(
            f"checkpoint.load_step: step {step} in {folder} {what}; steps with a complete checkpoint: {there}. If "
            "another island has that step, start this one without the setting"
        )
    if any(not one.path.name.startswith(UNFINISHED) for one in found):
        raise Absent(
            f"checkpoint.folder: {folder} holds no checkpoint to resume from: {', '.join(wrong)}; put a copy there, "
            'or move them away and set checkpoint.load = "optional". The island then takes the state of the other '
            "islands, or starts from scratch if there are none. To start from a plain TorchTitan checkpoint, move it "
            "elsewhere and set checkpoint.initial_load_path to it"
        )
    if required:
        raise Absent(
            f'checkpoint.load = "required": there is no checkpoint in {folder}; check that its file system is '
            'mounted, or set checkpoint.load = "auto" to start from scratch'
        )
    return Choice(None, True)


def require_none_before(folder: Path, island: Path | None, ranks: Ranks) -> None:
    """Raise UserError if the event log records a checkpoint, although none was found.

    This protects against an unmounted or purged file system. ``island`` is the island's folder, on rank 0.
    """
    events = EventTail(island / "events.jsonl").read() if island is not None else ()
    step = 0
    for event in events:
        if event["event"] == "checkpoint":
            step = max(step, int(event["step"]))
        elif event["event"] == "rewind" and "generation" in event:  # a rollback may have discarded them all
            step = 0
    if step := ranks.tell(step):
        raise Absent(
            f"checkpoint.folder: {folder} holds no checkpoint, though this island has saved step {step}; check that "
            'its file system is mounted, and put a copy there, or set checkpoint.load = "optional" to take the state '
            "of the other islands, or to start from scratch if there are none"
        )


def is_purged(folder: Path) -> bool:
    """Return whether no file of any checkpoint is left. Without its parent, the folder may only be unmounted."""
    return folder.parent.is_dir() and not any(path.is_file() for path in folder.glob("step-*/**/*"))


def _tidy(folder: Path, delete: Callable[[Path], None]) -> list[Found]:
    """Finish the deletions and renames that a killed incarnation left incomplete."""
    with suppress(OSError):  # it may be read-only
        for path in folder.glob(f"{DELETED}*"):
            delete(path)
        for path in folder.glob(f"{UNFINISHED}*/{SEAL}"):
            if replaced := publish(path.parent, folder / path.parent.name.removeprefix(UNFINISHED)):
                delete(replaced)
    return checkpoints(folder)


def _rejection_reason(one: Found, ranks: Ranks, ends_run: Callable[[int, Path], bool]) -> str:
    if one.seal is None:
        return one.why_not
    names = _share(sorted(one.seal.files), ranks)
    damage = next(filter(None, ranks.collect(broken(one.path, one.seal.files, names))), "")
    if damage or one.seal.is_resumable or ends_run(one.seal.step, one.path):
        return damage
    return "it holds the model only (checkpoint.last_save_model_only)"


def _share(names: Sequence[str], ranks: Ranks) -> list[str]:
    """Return the files this rank verifies: those it loads if the world size is unchanged, plus some shared ones."""
    whose = [int(found[1]) if (found := OF_RANK.match(name)) else i for i, name in enumerate(names)]
    return [name for name, rank in zip(names, whose, strict=True) if rank % ranks.size == ranks.rank]
