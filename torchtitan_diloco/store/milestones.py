"""Milestones: snapshots of a run's global state that outlive its checkpoints. The hub and the islands share this format.

``step-N/`` is laid out like the outer part of a checkpoint (see ``outer_state``), with the anchors and the outer
optimizer's state. Under a method without a shared anchor, it holds a whole checkpoint. ``milestone.json`` lists the files,
and the folder gets its name once all are on the disk. Commands use this module, so it does not import torch.
"""

import json
import logging
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import xxhash

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.budget import merged_tokens
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.lineage import UNKNOWN_ORIGIN, origin_of
from torchtitan_diloco.outer.history.lineage import State as Description
from torchtitan_diloco.outer.history.token_marks import marks_between
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.store.commit_marker import Files, json_checksum, set_aside
from torchtitan_diloco.store.folder import (
    DELETED,
    DISCARDED,
    MILESTONES,
    UNFINISHED,
    StepPaths,
    step_folders,
    step_name,
    step_of,
)
from torchtitan_diloco.store.migrations.settings import migrate_terms
from torchtitan_diloco.store.milestone_progress import note_skipped, progress_in
from torchtitan_diloco.util.files import sync, write_whole

logger = logging.getLogger(__name__)

FORMAT = 2
READABLE = (1, FORMAT)

Content = tuple[Files, Description | None, Mapping[str, Any] | None]
"""The ``files``, ``outer`` and ``hub`` of a new milestone."""


@dataclass(frozen=True, slots=True)
class Milestone:
    """A complete milestone.

    Attributes:
        step: Run progress.
        time: When it was written, in epoch seconds.
        outer: The result of ``OuterState.describe``; None under a method without a shared anchor.
        hub: The run spec and the hub's entries for the tensors (see ``hub.storage.tensor_files``); None on an island.
        tokens: The merged tokens; None up to release 1.0.0, and on an island of a run without a budget.
        marks: The counts of tokens that it is kept for (see ``token_marks``). If there are any, it is never pruned.
    """

    path: Path
    step: int
    time: float
    files: Files
    outer: Description | None = None
    hub: Mapping[str, Any] | None = None
    tokens: int | None = None
    marks: range = range(0)

    @property
    def nbytes(self) -> int:
        return sum(size for size, _ in self.files.values())

    def require_files(self) -> None:
        """Raise UserError if a file is missing, as it is when the hub's workers have disks of their own."""
        if missing := [name for name in self.files if not (self.path / name).exists()]:
            remote = self.hub and self.hub["remote"]
            remedy = (
                f"copy the files in <hub.dir>/{MILESTONES}/{remote} of each hub worker into it"
                if remote
                else "choose another milestone"
            )
            raise UserError(f"the milestone {self.path} lacks {missing[0]}; {remedy}")


def is_milestone(path: Path) -> bool:
    return StepPaths(path).manifest.is_file()


def holds_final_model(path: Path) -> bool:
    return StepPaths(path).final.exists()


def _mark_final(path: Path) -> None:
    """Exempt a milestone from all pruning. Raises OSError."""
    if not holds_final_model(path):
        write_whole(StepPaths(path).final, [])


def read_milestone(path: Path) -> Milestone:
    """Read the manifest in ``path``. Raises ValueError if it is missing, damaged or of another format."""
    try:
        content = json.loads(StepPaths(path).manifest.read_bytes())
        found = content["format"]
        checksum = content.pop("checksum")
        if found in READABLE and checksum == json_checksum(content):
            if found == 1 and content["hub"]:
                content["hub"]["spec"] = migrate_terms(content["hub"]["spec"])
            files = {name: (size, digest) for name, (size, digest) in content["files"].items()}
            return Milestone(
                path,
                step=content["step"],
                time=content["time"],
                files=files,
                outer=content["outer"],
                hub=content["hub"],
                tokens=content.get("tokens"),
                marks=range(*content.get("marks", [0])),
            )
    except FileNotFoundError:
        raise ValueError(f"it has no {StepPaths.manifest}") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        found = FORMAT
    raise ValueError(
        f"its {StepPaths.manifest} is damaged"
        if found in READABLE
        else f"it has format {found!r}, this version reads {FORMAT}; upgrade torchtitan-diloco"
    )


def list_milestones(folder: Path) -> list[Milestone]:
    """List the milestones in a folder, oldest first. Unreadable ones are logged and left in place."""
    found = []
    for path in step_folders(folder):
        try:
            found.append(read_milestone(path))
        except ValueError as error:
            if path.exists():  # otherwise it was pruned just now
                logger.warning("the milestone %s is not used: %s", path, error)
    return found


def set_aside_after(
    folder: Path, step: int, slot: int | None = None, spare: Collection[Path] = ()
) -> list[Path]:
    """Move the milestones past ``step``, or past ``slot``, to ``DISCARDED``, and return their new paths. Raises OSError.

    Those in ``spare`` stay.
    """
    later = {path for path in step_folders(folder) if step_of(path) > step}
    if slot is not None:
        later |= {one.path for one in list_milestones(folder) if one.outer and one.outer["slot"] > slot}
    return move_aside(later.difference(spare))


def move_aside(paths: Iterable[Path]) -> list[Path]:
    """Move milestones to ``DISCARDED`` beside them, the latest first, and return their new paths. Raises OSError."""
    moved = []
    for path in sorted(paths, key=step_of, reverse=True):
        folder = path.parent
        (folder / DISCARDED).mkdir(exist_ok=True)
        target = folder / DISCARDED / path.name
        count = 0
        while target.exists():
            count += 1
            target = target.with_name(f"{count}-{path.name}")
        moved.append(path.rename(target))
        sync(folder)
        logger.warning(
            "the milestone %s belongs to a discarded history, and is moved to %s", path.name, target
        )
    return moved


def step_at(clock: SlotClock, slot: int) -> int:
    """Return the run progress of a state whose next slot is ``slot``. The last step needs all final slots."""
    if slot >= clock.slots:
        return clock.progress(clock.last_step)
    return clock.progress(clock.due(min(slot, clock.slots - clock.fragments) - 1)) if slot else 0


def thin_out(steps: Sequence[int], keep: int, began: int = 0) -> list[int]:
    """Choose ``keep`` of the ascending ``steps`` (0 = all), with gaps that grow with age. The newest always stays.

    A run can go bad long before anyone notices, and keeping the newest few would then delete every good milestone. So this
    drops the one whose neighbours are closest in the ratio of their ages, with the run's first step, ``began``, as the
    neighbour of the oldest.
    """
    kept = [began, *steps]
    while keep and len(kept) - 1 > keep:
        ages = [2 * kept[-1] - kept[-2] - step for step in kept]  # as they will be at the next milestone
        del kept[min(range(1, len(kept) - 1), key=lambda i: ages[i - 1] / ages[i + 1])]
    return kept[1:]


class MilestoneWriter:
    """Keeps one milestone for each ``interval`` of run progress (0 = none) in ``folder``. Use it from one thread.

    Args:
        tokens: ``milestones.tokens``, or 0.
    """

    def __init__(self, folder: Path, interval: int, keep: int, tokens: int = 0) -> None:
        self.folder = folder
        self.interval = interval
        self._keep = keep
        self._tokens = tokens

    def marks_between(self, after: int, until: int, amendments: Iterable[Amendment]) -> range:
        """Return the token marks that a run passes between two counts of merged tokens. Does no I/O."""
        is_wanted = self.interval or self._tokens
        return marks_between(after, until, self._tokens, amendments) if is_wanted else range(0)

    def due_marks(self, step: int, tokens: int, outer: Description) -> range:
        """Return the token marks that no earlier milestone has passed, for the state ``outer``. Raises OSError."""
        passed = (origin_of(outer) or UNKNOWN_ORIGIN).tokens
        for path in reversed([each for each in step_folders(self.folder) if step_of(each) <= step]):
            with suppress(ValueError):  # a damaged milestone counts as absent
                newest = read_milestone(path)
                passed = newest.tokens or (tokens_in(newest.outer, newest.files) if newest.outer else 0)
                break
        return self.marks_between(passed, tokens, agreed_in(outer))

    def offer(
        self,
        step: int,
        fill: Callable[[Path], Content],
        is_final: bool = False,
        began: int = 0,
        tokens: int | None = None,
        marks: range = range(0),
    ) -> Milestone | None:
        """Write a milestone if the interval that ``step`` lies in has none, so that a jump skips none. Raises OSError.

        ``fill`` puts the files durably into the folder that it is given. A run's final state is kept at any interval,
        and for good. So is a state with `due_marks`. The interval in which the run ``began`` gets none, because a branch
        would keep its origin's weights.
        """
        interval = 1 if is_final or marks else self.interval
        if not interval:
            return None
        set_aside_after(self.folder, step)
        target = self.folder / step_name(step)
        if is_final and is_milestone(target):
            _mark_final(target)
        elif is_final and target.exists():  # a purge deletes files, and leaves their folders
            shutil.rmtree(target)
        if step // interval <= max([began, *map(step_of, step_folders(self.folder))]) // interval:
            return None
        for leftover in (*self.folder.glob(f"{UNFINISHED}*"), *self.folder.glob(f"{DELETED}*")):
            shutil.rmtree(leftover, ignore_errors=True)
        unfinished = self.folder / f"{UNFINISHED}{target.name}"
        try:
            unfinished.mkdir(parents=True)
            files, outer, hub = fill(unfinished)
            now = time.time()
            content = {
                "format": FORMAT,
                "step": step,
                "time": now,
                "files": files,
                "outer": outer,
                "hub": hub,
                "tokens": tokens,
                "marks": [marks.start, marks.stop],
            }
            content = json.loads(json.dumps(content))  # the checksum covers what a reader sees
            write_whole(
                StepPaths(unfinished).manifest,
                [json.dumps({**content, "checksum": json_checksum(content)}).encode()],
            )
            if is_final:
                _mark_final(unfinished)
            unfinished.rename(target)
            sync(self.folder)
        except OSError:
            shutil.rmtree(unfinished, ignore_errors=True)
            raise
        self._prune(began)
        written = Milestone(target, step, now, files, outer, hub, tokens, marks)
        logger.info(
            "the milestone of step %d is on the disk: %.3f GB in %s", step, written.nbytes / 1e9, target
        )
        return written

    def _prune(self, began: int) -> None:
        """Thin out all but the final models and those with marks.

        Up to ``keep`` further ones stay while they wait for ``milestones.command``.
        """
        found = [
            one for one in list_milestones(self.folder) if not (one.marks or holds_final_model(one.path))
        ]
        kept = thin_out(
            [one.step for one in found], self._keep, min(began, found[0].step - 1) if found else 0
        )
        progress = progress_in(self.folder)
        dropped = [one for one in found if one.step not in kept]
        waiting = [one for one in dropped if progress and one.time > progress.done]
        for one in waiting[self._keep :]:
            note_skipped(self.folder, one.step)
        for one in dropped:
            if one not in waiting[: self._keep]:
                shutil.rmtree(set_aside(one.path), ignore_errors=True)


def global_tensors(outer: Description) -> list[str]:
    """Name the tensors that all islands share, as opposed to residuals and unmerged deltas."""
    return [
        f"{kind}.{i}"
        for i, fragment in enumerate(outer["fragments"])
        for kind in ("anchor", "momentum", *fragment.get("extra", ()))
    ]


def tokens_in(outer: Description, files: Files) -> int:
    """Return a state's merged tokens. Its fragments count by the size of their anchors in ``files``, or else equally."""
    counts = [fragment["tokens"] for fragment in outer["fragments"]]
    sizes = Counter[str]()
    for name, (size, _) in files.items():
        sizes[name.removesuffix(".safetensors").partition("@")[0]] += size
    return merged_tokens(counts, [sizes[f"anchor.{i}"] or 1 for i in range(len(counts))])


def write_description(folder: Path, description: Mapping[str, Any], tensors: Files) -> Files:
    """Write ``outer.json`` for the files ``tensors``, and return all files. Raises OSError."""
    text = json.dumps({**description, "tensors": tensors}, indent=1).encode()
    write_whole(StepPaths(folder).description, [text])
    return {**tensors, StepPaths.description: (len(text), xxhash.xxh3_128_hexdigest(text))}


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link an immutable file, or copy it where the file system has no links. Raises OSError."""
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
        sync(target)
