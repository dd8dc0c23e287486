"""Rollback requests in a run folder, and the checkpoints that a rollback or a lost fork discards.

A request, ``rollbacks/<generation>/``, is the rolled-back outer state in the form of ``store.outer_state``, with hard links
to the tensors of a checkpoint or milestone. Any island beside it loads it and passes it on to the run. Islands at other
sites learn of it at the Lighthouse, and keep that as ``News``. Commands use this module, so it does not import torch.
"""

import json
import logging
import os
import re
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from secrets import token_hex

import msgspec

from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.in_effect import requests_of
from torchtitan_diloco.outer.history.lineage import Fork, State, fork_between, loses_to, tokens_of
from torchtitan_diloco.outer.history.rollback import (
    Rollback,
    combined_lineage,
    generation_of,
    is_discarded,
    rollbacks_of,
    rolled_back,
    since,
    united,
)
from torchtitan_diloco.store import milestones
from torchtitan_diloco.store.amendment_requests import note_offered
from torchtitan_diloco.store.commit_marker import complete_checkpoints, incomplete
from torchtitan_diloco.store.folder import (
    ANY_STEP,
    DISCARDED,
    MILESTONES,
    UNFINISHED,
    IslandPaths,
    RunPaths,
    StepPaths,
    step_name,
)
from torchtitan_diloco.util.files import sync, write_whole

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A folder with an outer state: a checkpoint, a milestone or a request.

    Attributes:
        step: Run progress.
        outer: The state's description.
        files: Size and hash of the state's tensor files.
        marks: See `Milestone`.
    """

    path: Path
    step: int
    outer: State
    files: Mapping[str, tuple[int, str]]
    marks: range = range(0)

    @property
    def rollbacks(self) -> tuple[Rollback, ...]:
        return rollbacks_of(self.outer)

    def is_discarded_by(self, rollbacks: Iterable[Rollback]) -> bool:
        return is_discarded(self.outer, rollbacks, self.step)


def read_snapshot(path: Path, step: int, marks: range = range(0)) -> Snapshot | None:
    """Read the outer state's description in a folder; None if there is none. ``step`` is the run progress."""
    try:
        content = json.loads(StepPaths(path).description.read_bytes())
        outer = content["outer"]
        rollbacks_of(outer)
        names = set(milestones.global_tensors(outer))
        files = {
            file: (size, digest)
            for file, (size, digest) in content["tensors"].items()
            if file.removesuffix(".safetensors").partition("@")[0] in names
        }
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None
    return Snapshot(path, step, outer, files, marks)


def _read_checkpoint(path: Path, step: int) -> Snapshot | None:
    """Like ``read_snapshot``, for a checkpoint of the island's own ``step``."""
    try:
        own, run = json.loads(StepPaths(path).description.read_bytes())["own"]["sync_every"]
        return read_snapshot(path, step * run // own)
    except (OSError, ValueError, KeyError, TypeError, ArithmeticError):
        return None


def snapshots(folder: Path) -> list[Snapshot]:
    """List the complete checkpoints that have an outer state, newest first."""
    found = (_read_checkpoint(path, marker.step) for path, marker in complete_checkpoints(folder))
    return [snapshot for snapshot in found if snapshot]


def newest_state(folder: Path) -> State | None:
    """Return the outer state's description in the newest checkpoint that has one."""
    found = (read_snapshot(path, 0) for path, _ in complete_checkpoints(folder))
    return next((one.outer for one in found if one), None)


def milestone_snapshots(folder: Path) -> list[Snapshot]:
    """List the milestones that have an outer state."""
    found = (read_snapshot(one.path, one.step, one.marks) for one in milestones.list_milestones(folder))
    return [snapshot for snapshot in found if snapshot]


class News(msgspec.Struct, frozen=True):
    """What an island has learned of a history that it does not hold. Commands and later jobs read it.

    Attributes:
        rollbacks: The ``Rollback.brief`` of each rollback that the island had yet to follow, oldest first.
        has_missed_end: Whether the run has ended at another site, with a later model than this island's.
    """

    rollbacks: tuple[Rollback, ...] = ()
    has_missed_end: bool = False


def read_news(island_folder: Path | None) -> News:
    if island_folder is not None:
        with suppress(OSError, ValueError):  # the Lighthouse repeats what is missing or damaged
            return msgspec.json.decode(IslandPaths(island_folder).heard.read_bytes(), type=News)
    return News()


def store_news(island_folder: Path | None, news: News) -> None:
    """Replace the file. A failure is only logged, since the Lighthouse tells the next job again."""
    if island_folder is None or news == read_news(island_folder):
        return
    try:
        write_whole(IslandPaths(island_folder).heard, [msgspec.json.encode(news)])
    except OSError as error:
        logger.warning("%s", unwritable(IslandPaths(island_folder).heard, error))


def requested_generation(run: Path) -> int:
    """Return the generation of the newest request, or 0."""
    try:
        return max((int(name) for name in os.listdir(RunPaths(run).rollbacks) if name.isdecimal()), default=0)
    except OSError:
        return 0


def requested_rollbacks(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks that are requested in a run folder, or at another site as far as its islands know."""
    own = _of_newest_request(run)
    islands = (run, *RunPaths(run).island_folders().values())
    heard = united(*(read_news(island).rollbacks for island in islands))
    return (*own, *since(heard, own[-1].generation if own else 0))


def _of_newest_request(run: Path) -> tuple[Rollback, ...]:
    """Return the rollbacks of the newest request; none if it is damaged, which an island reports when it joins."""
    try:
        path = StepPaths(RunPaths(run).rollbacks / str(requested_generation(run))).description
        return rollbacks_of(json.loads(path.read_bytes())["outer"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return ()


def newest_request(run: Path) -> Snapshot | None:
    """Return the newest request in a run folder. Raises UserError if it is damaged."""
    if not (generation := requested_generation(run)):
        return None
    path = RunPaths(run).rollbacks / str(generation)
    request = read_snapshot(path, 0)
    if request is None or generation_of(request.outer) != generation:
        raise damaged_request(path, f"its {StepPaths.description} cannot be read")
    return Snapshot(path, request.rollbacks[-1].step, request.outer, request.files)


def damaged_request(path: Path, why: object) -> UserError:
    return UserError(
        f"the rollback in {path} cannot be used ({why}); remove that folder and repeat `torchtitan-diloco rollback`"
    )


def write_request(run: Path, target: Snapshot, description: State) -> Path:
    """Atomically publish ``description``, from ``outer.history.rollback.rolled_back``, with the target's tensors.

    If another process has published that generation, its request stays. Raises OSError.
    """
    path = RunPaths(run).rollbacks / str(generation_of(description))
    unfinished = path.with_name(f"{UNFINISHED}{token_hex(8)}")
    unfinished.mkdir(parents=True)
    try:
        for name in target.files:
            milestones.link_or_copy(target.path / name, unfinished / name)
        content = {"outer": description, "tensors": target.files}
        write_whole(StepPaths(unfinished).description, [json.dumps(content, indent=1).encode()])
        try:
            unfinished.rename(path)
        except OSError:
            if not path.exists():
                raise
        sync(path.parent)
        sync(run)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    return path


def note_adopted(run: Path, found: Iterable[Snapshot]) -> None:
    """Record which requests the snapshots have adopted, so that a rollback undoes them. Releases before 1.0 have not."""
    for one in found:
        note_offered(run, requests_of(agreed_in(one.outer)).keys(), generation_of(one.outer))


@dataclass(frozen=True, slots=True)
class KnownHistory:
    """What an island knows of the run's history, which tells whether a state has lost against one with more tokens.

    Attributes:
        newest: The state of its newest checkpoint.
        fork_slot: If that state has itself lost, the first slot that the run's history does not share.
    """

    newest: State | None = None
    fork_slot: int | None = None

    @classmethod
    def of(cls, island_folder: Path, newest: State | None) -> "KnownHistory":
        """Add the island's ``lost.json``, unless the island has trained or loaded another state since it was written."""
        with suppress(OSError, ValueError, KeyError, TypeError):  # without a readable file, no loss is known
            lost = json.loads(IslandPaths(island_folder).lost.read_bytes())
            if newest is not None and lost["lineage"] == _lineage(newest):
                return cls(newest, int(lost["slot"]))
        return cls(newest)

    def has_lost(self, state: State) -> bool:
        """Return whether the state of one of the island's checkpoints or milestones is not part of the run."""
        if self.fork_slot is not None and state["slot"] > self.fork_slot:
            return True
        return self.newest is not None and loses_to(state, self.newest)


def record_loss(island_folder: Path, state: State, fork: Fork) -> None:
    """Record that the run has ended without the commits that ``state`` has after ``fork``. Raises OSError."""
    text = json.dumps({"lineage": _lineage(state), "slot": fork.slot})
    write_whole(IslandPaths(island_folder).lost, [text.encode()])


def _lineage(state: State) -> str:
    return combined_lineage(entry["lineage"] for entry in state["fragments"])


def fallbacks(island: Path, folder: Path) -> list[Snapshot]:
    """List the checkpoints in ``folder`` and their milestones that an island could return to, the shortest history first."""
    known = KnownHistory.of(island, newest_state(folder))
    found = [*milestone_snapshots(folder / MILESTONES), *reversed(snapshots(folder))]
    usable = [one for one in found if not (known.has_lost(one.outer) or incomplete(one.path, one.files))]
    return sorted(usable, key=lambda one: tokens_of(one.outer))


def _move_aside(paths: Iterable[Path], generation: int) -> list[Path]:
    """Move checkpoints to ``discarded/<generation>/`` beside them, and return the new paths. Raises OSError."""
    moved = []
    for path in paths:
        aside = path.parent / DISCARDED / str(generation) / path.name
        aside.parent.mkdir(parents=True, exist_ok=True)
        if aside.exists():
            aside = aside.with_name(f"{path.name}.{token_hex(4)}")
        with suppress(FileNotFoundError):  # it was being pruned
            moved.append(path.rename(aside))
        sync(path.parent)
    return moved


def discarded_checkpoints(folder: Path) -> list[Path]:
    """List the checkpoints that were moved aside in ``folder``, newest first."""
    found = []
    for path in folder.glob(f"{DISCARDED}/*/{ANY_STEP}"):
        step = re.fullmatch(step_name(r"(\d+)(?:\.[0-9a-f]+)?"), path.name)
        if step and path.parent.name.isdecimal():
            found.append((int(path.parent.name), int(step[1]), path))
    return [path for *_, path in sorted(found, reverse=True)]


def discarded_on_request(run: Path, folder: Path) -> set[Path]:
    """Return the checkpoints in ``folder`` that the run folder's newest request discards."""
    rollbacks = requested_rollbacks(run)
    return {one.path for one in snapshots(folder) if one.is_discarded_by(rollbacks)} if rollbacks else set()


def has_returned_to(folder: Path, step: int) -> bool:
    """Return whether the newest checkpoint descends from a rollback to the island's ``step``."""
    newest = next((path for path, _ in complete_checkpoints(folder)), None)
    found = _read_checkpoint(newest, step) if newest else None
    return found is not None and any(each.step == found.step for each in found.rollbacks)


def request_for_load_step(run: Path, folder: Path, step: int) -> bool:
    """Request a rollback to the checkpoint of the island's ``step``; False if that has no outer state.

    The generation does not depend on the time, so islands that are given the same step at different times roll back once.
    Raises OSError or UserError.
    """
    found = snapshots(folder)
    request = newest_request(run)
    if (target := next((one for one in found if one.path.name == step_name(step)), None)) is None:
        return False
    if (
        request
        and request.step == target.step
        and generation_of(request.outer) > generation_of(found[0].outer)
    ):
        return True  # by another island, or an interrupted start
    known = [each for one in (*found, *filter(None, [request])) for each in one.rollbacks]
    note_adopted(run, found)
    write_request(run, target, rolled_back(target.outer, target.step, known))
    return True


def discard(folder: Path, rollbacks: Sequence[Rollback]) -> list[Path]:
    """Move aside the checkpoints and milestones that the rollbacks discard, and return the former. Raises OSError."""
    checkpoints, _ = _discard(folder, lambda one: one.is_discarded_by(rollbacks), rollbacks[-1].generation)
    return checkpoints


def discard_lost(folder: Path, before: Callable[[], None] = lambda: None) -> list[Path]:
    """Move aside the checkpoints and milestones of the histories that have lost against the newest checkpoint's.

    Those that an overtaking has cost are deleted, except a final model, since they would fill the disk;
    ``semi_sync.entry.histories`` keeps the last state of the latest one. Returns the former paths. Raises OSError.

    Args:
        before: Called if there is anything to discard.
    """
    if (newest := newest_state(folder)) is None:
        return []
    found = [*snapshots(folder), *milestone_snapshots(folder / MILESTONES)]
    lost = {
        one.path: fork_between(one.outer, newest) for one in found if KnownHistory(newest).has_lost(one.outer)
    }
    if not lost:
        return []
    before()
    generation = generation_of(newest)
    overtaken = {path for path, fork in lost.items() if fork and fork.is_expected}
    overtaken = {path for path in overtaken if not milestones.holds_final_model(path)}
    for moved in _discard(folder, lambda one: one.path in overtaken, generation):
        for path in moved:
            shutil.rmtree(path, ignore_errors=True)
    _discard(folder, lambda one: one.path in lost, generation)
    return list(lost)


def _discard(
    folder: Path, is_discarded: Callable[[Snapshot], bool], generation: int
) -> tuple[list[Path], list[Path]]:
    """Move aside the selected checkpoints and milestones, and return the new paths of each."""
    kept = folder / MILESTONES
    moved_milestones = milestones.move_aside(
        one.path for one in milestone_snapshots(kept) if is_discarded(one)
    )
    checkpoints = [one.path for one in snapshots(folder) if is_discarded(one)]
    return _move_aside(checkpoints, generation), moved_milestones
