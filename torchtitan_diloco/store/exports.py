"""The exports that ``milestones.export`` keeps of a folder's milestones, with a link to the latest.

An export lasts as long as its milestone is part of the run's history, or after pruning until the next export succeeds. So
``milestones.keep`` bounds the disk space. Use this module only under the lock of the milestone command.
"""

import json
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.store.commit_marker import set_aside
from torchtitan_diloco.store.folder import (
    ANY_STEP,
    DELETED,
    MilestonesPaths,
    StepPaths,
    step_folders,
    step_of,
)
from torchtitan_diloco.store.milestones import Milestone, list_milestones
from torchtitan_diloco.store.model_record import AVERAGED
from torchtitan_diloco.util.files import write_whole


def export_of(milestone: Milestone) -> Path:
    return MilestonesPaths(milestone.path.parent).exports / milestone.path.name


def averaged_steps(milestone: Milestone) -> list[int]:
    """Return the steps of the milestones whose mean is the milestone's export; none if that is its own model."""
    with suppress(OSError, ValueError, KeyError):  # only a mean has the file
        return list(json.loads((export_of(milestone) / AVERAGED).read_bytes())["steps"])
    return []


def is_exported(milestone: Milestone) -> bool:
    """Return whether the export of the milestone's step is its own, and not one of a discarded history. Raises OSError."""
    stamp = StepPaths(export_of(milestone)).milestone_time
    return stamp.exists() and stamp.read_bytes() == _stamp(milestone)


def mark_exported(milestone: Milestone) -> None:
    """Record that the milestone's export is complete. Raises OSError."""
    write_whole(StepPaths(export_of(milestone)).milestone_time, [_stamp(milestone)])


def _stamp(milestone: Milestone) -> bytes:
    return f"{milestone.time}\n".encode()


def prune_exports(folder: Path, usable: Sequence[Milestone], only: Collection[int] | None = None) -> None:
    """Delete the exports that belong to none of the ``usable`` milestones, and link the latest one left. Raises OSError.

    Args:
        folder: The folder of the milestones.
        only: The steps whose exports may be deleted; None for all.
    """
    paths = MilestonesPaths(folder)
    # The export of a damaged or purged milestone may be the last copy of its model.
    unreadable = set(step_folders(folder)) - {one.path for one in list_milestones(folder)}
    wanted = {one.step for one in usable if is_exported(one)} | set(map(step_of, unreadable))
    found = step_folders(paths.exports)
    kept = [
        path for path in found if step_of(path) in wanted or (only is not None and step_of(path) not in only)
    ]
    _link(paths.latest_export, kept[-1].name if kept else None)
    for path in set(found).difference(kept):
        set_aside(path)
    unfinished = paths.exports.glob(f".{ANY_STEP}")  # what killed exports have left
    for leftover in (*paths.exports.glob(f"{DELETED}*"), *unfinished):
        shutil.rmtree(leftover, ignore_errors=True)  # NFS refuses while a reader has the files open


def _link(link: Path, target: str | None) -> None:
    """Replace or remove a symbolic link atomically."""
    if target is None:
        link.unlink(missing_ok=True)
        return
    new = link.with_name(f"{link.name}.new")
    new.unlink(missing_ok=True)
    new.symlink_to(target)
    new.replace(link)
