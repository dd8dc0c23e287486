"""Select the checkpoint to resume from: the newest intact one, or that of ``checkpoint.load_step``.

Unusable ones are logged and left in place.
"""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import Absent
from torchtitan_diloco.observe.reading import Event, latest_event
from torchtitan_diloco.semi_sync.base import SemiSync
from torchtitan_diloco.store.commit_marker import (
    CommitMarker,
    Files,
    Found,
    broken,
    checkpoints,
    incomplete,
    publish,
)
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import ANY_STEP, DELETED, UNFINISHED, IslandPaths, StepPaths, step_of
from torchtitan_diloco.titan.checkpoint.saving import OF_RANK, Ranks

logger = logging.getLogger(__name__)

DCP_FILE = ".distcp"
OUTER_FILE = ".safetensors"
"""Suffixes of the tensor files in a checkpoint from which training can resume."""

LOAD_STEP_ALERT = "load_step"


class Damaged(Exception):
    """A file of the checkpoint that is being loaded is damaged. The message names the file and its fault."""


@dataclass(frozen=True, slots=True)
class Choice:
    """The selected checkpoint.

    Attributes:
        seal: Its commit marker; None if the island has no checkpoint.
        excludes: Whether ``exclude_from_loading`` has yet to be applied.
        goes_back: Whether ``load_step`` discards later progress.
        is_asked: Whether ``load_step`` has selected it.
        unverified: The files whose hashes have yet to be compared, which loading must do.
    """

    seal: CommitMarker | None
    excludes: bool
    goes_back: bool = False
    is_asked: bool = False
    unverified: Files = field(default_factory=dict)


def choose_checkpoint(
    folder: Path,
    asked: Mapping[str, Any],
    required: bool,
    ranks: Ranks,
    delete: Callable[[Path], None],
    discarded: Collection[Path] = (),
    ends_run: Callable[[int, Path], bool] = lambda step, folder: False,
    load: Callable[[Choice], None] | None = None,
) -> Choice:
    """Select a checkpoint. Call on all ranks, which verify the files in parallel.

    Those that a requested rollback has ``discarded`` are the last resort. A checkpoint of the model alone is selected
    only if it ``ends_run``, because an earlier one would train the end of that run again.

    ``load`` loads a candidate and verifies its large files in the same pass. If it raises Damaged, which it must do on
    all ranks, the next candidate is loaded over what it has left. Without it, all files are verified here.

    Raises:
        UserError: No checkpoint is usable, although one is ``required`` or was completed earlier. A run must not silently
            restart from scratch.
    """
    found: list[Found] = ranks.tell(_tidy(folder, delete) if ranks.rank == 0 else None)
    newest = next((one.seal for one in found if one.seal), None)
    obeyed = newest.asked if newest else {}
    step = asked["load_step"] if obeyed.get("load_step") != asked["load_step"] else -1
    is_asked = step != -1
    excludes = is_asked or obeyed.get("exclude_from_loading") != asked["exclude_from_loading"]
    wrong = []
    # Log the incomplete ones, then try the newest.
    ordered = sorted(found, key=lambda one: (one.seal is not None, one.path in discarded))
    candidates = [one for one in ordered if step in (-1, step_of(one.path))]
    for i, one in enumerate(candidates):
        unverified = _verified_by_loading(one, candidates[i + 1 :]) if load else {}
        why = _rejection_reason(one, unverified, ranks, ends_run)
        if not why and one.seal:
            choice = Choice(one.seal, excludes, is_asked and one.seal != newest, is_asked, unverified)
            try:
                if load:
                    load(choice)
                return choice
            except Damaged as damage:
                why = str(damage)
        wrong.append(f"{one.path.name} ({why})")
        if ranks.rank == 0:
            logger.warning("checkpoint.folder: %s is not used, and left as it is: %s", one.path, why)
    if is_asked:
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

    def is_save_or_rollback(event: Event) -> bool:  # a rollback may have discarded all earlier checkpoints
        return event["event"] == "checkpoint" or (event["event"] == "rewind" and "generation" in event)

    latest = latest_event(IslandPaths(island).events, is_save_or_rollback) if island is not None else None
    step = int(latest["step"]) if latest and latest["event"] == "checkpoint" else 0
    if step := ranks.tell(step):
        raise Absent(
            f"checkpoint.folder: {folder} holds no checkpoint, though this island has saved step {step}; check that "
            'its file system is mounted, and put a copy there, or set checkpoint.load = "optional" to take the state '
            "of the other islands, or to start from scratch if there are none"
        )


def is_purged(folder: Path) -> bool:
    """Return whether no file of any checkpoint is left. Without its parent, the folder may only be unmounted."""
    return folder.parent.is_dir() and not any(path.is_file() for path in folder.glob(f"{ANY_STEP}/**/*"))


def _tidy(folder: Path, delete: Callable[[Path], None]) -> list[Found]:
    """Finish the deletions and renames that a killed incarnation left incomplete."""
    with suppress(OSError):  # it may be read-only
        for path in folder.glob(f"{DELETED}*"):
            delete(path)
        for path in folder.glob(f"{UNFINISHED}*/{StepPaths.commit_marker}"):
            if replaced := publish(path.parent, folder / path.parent.name.removeprefix(UNFINISHED)):
                delete(replaced)
    return checkpoints(folder)


def _verified_by_loading(one: Found, fallbacks: Sequence[Found]) -> Files:
    """Return a checkpoint's tensor files, unless damaged values from them could outlast the loading of a fallback."""
    markers = [each.seal for each in (one, *fallbacks) if each.seal and each.seal.is_resumable]
    # Of step 0, TorchTitan loads only the model.
    loaded_states = {(frozenset(each.states), each.readers, each.step > 0) for each in markers}
    if one.seal is None or not one.seal.is_resumable or len(loaded_states) > 1:
        return {}
    return {name: entry for name, entry in one.seal.files.items() if name.endswith((DCP_FILE, OUTER_FILE))}


def _rejection_reason(
    one: Found, unverified: Files, ranks: Ranks, ends_run: Callable[[int, Path], bool]
) -> str:
    if one.seal is None:
        return one.why_not
    files = files_of_rank(one.seal.files, ranks)
    own = incomplete(one.path, files) or broken(one.path, files, [n for n in files if n not in unverified])
    damage = next(filter(None, ranks.collect(own)), "")
    if damage or one.seal.is_resumable or ends_run(one.seal.step, one.path):
        return damage
    return "it holds the model only (checkpoint.last_save_model_only)"


def files_of_rank(files: Files, ranks: Ranks) -> Files:
    """Return the files this rank verifies: those it loads if the world size is unchanged, plus some shared ones."""
    names = sorted(files)
    whose = [int(found[1]) if (found := OF_RANK.match(name)) else i for i, name in enumerate(names)]
    return {
        name: files[name] for name, rank in zip(names, whose, strict=True) if rank % ranks.size == ranks.rank
    }


class LoadStepCheck:
    """Alerts the user when ``checkpoint.load_step`` has had no effect.

    It watches the join and the first step, in which some methods heal.

    Args:
        asked: The setting; -1 if it is absent.
        is_loaded: Whether this incarnation has loaded that step, rather than an earlier one having done so.
        interval: Steps that a resume may repeat, because they were not merged.
    """

    def __init__(self, trace: Trace, method: SemiSync, asked: int, is_loaded: bool, interval: int) -> None:
        self._trace = trace
        self._method = method
        self._interval = interval
        self._asked = asked
        self._is_loaded = is_loaded
        self._is_watching = asked >= 0
        self._has_notice = False

    def joined(self, step: int) -> None:
        if self._is_watching and not (self._is_loaded and -self._interval <= step - self._asked <= 1):
            self._report(step)

    def trained(self, step: int) -> None:
        if self._has_notice:  # every job of a chain has the setting, so this is no lasting alert
            self._trace.alert(LOAD_STEP_ALERT, "")
            self._has_notice = False
        self.joined(step - 1)
        self._is_watching = False

    def _report(self, step: int) -> None:
        asked = self._asked
        rollbacks = self._method.rollbacks
        is_followed = bool(rollbacks) and abs(rollbacks[-1].step - self._method.progress(asked)) <= 1
        self._is_watching = False
        self._has_notice = is_followed or not self._is_loaded
        what = "applies once, and was applied before" if self._has_notice else "did not take effect"
        self._trace.alert(
            LOAD_STEP_ALERT,
            f"checkpoint.load_step = {asked} {what}: the island continues from step {step}; to return the whole run "
            f'to step {asked} now, use `torchtitan-diloco rollback`, or with method "sync" or "gossip", set '
            "checkpoint.load_step on all islands",
        )
