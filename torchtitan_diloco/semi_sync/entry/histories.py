"""Replace an island's history: save and report one that has diverged, and load a requested rollback. Gateway only.

A fork is stored when a join, a heal or a rollback is about to overwrite an outer state that has diverged from the new one
(``outer.history.lineage.have_diverged``):

- The two have conflicting committed slots, as after a network partition or the restore of an old checkpoint.
- The island's state is too old to compare, and the transport cannot vouch that the run descends from it.
- A rollback discards the island's state.

An island that is merely behind stores nothing, and neither does one with only its initial weights. Histories are never
merged, so the stored state may be the only copy of its training. With ``lighthouse.overtake``, forks are part of normal
operation. They raise no alert, and only the latest is kept.
"""

import logging
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from torchtitan_diloco.errors import Damaged, Finding, UserError
from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.history.lineage import fork_between, have_diverged, tokens_of, was_discarded
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import ANY_STEP, DISCARDED, IslandPaths, RunPaths, StepPaths
from torchtitan_diloco.store.outer_state import OuterParts, write_outer
from torchtitan_diloco.store.rollbacks import Snapshot, damaged_request, newest_request, requested_generation

logger = logging.getLogger(__name__)

OVERTAKEN = "overtaken-"
"""Begins the name of a fork that comes from an overtaking. No other fork is ever pruned."""

Saved = tuple[Mapping[str, Any], Mapping[str, torch.Tensor]]
"""The result of ``SemiSync.state``."""


def join_preserving_fork(
    enter: Callable[[int], Joined],
    step: int,
    outer: OuterState | None,
    state: Callable[[], Saved],
    trace: Trace,
) -> Joined:
    """Call ``enter(step)``, which may overwrite ``outer``, and save the previous ``state()`` if it had diverged.

    The built-in transports announce a state before they download it, also after this call. For other transports, the
    previous state is held until ``enter`` returns.
    """
    assert outer is not None
    # The list lets ``before_replace`` release the old tensors before a download needs their memory.
    held = [state()] if any(fragment.version for fragment in outer.states) else []
    saved: list[Mapping[str, Any]] = []

    def before_replace(description: Mapping[str, Any]) -> None:
        held.clear()
        mine = state()
        my_outer = mine[0]["outer"]
        is_stored = my_outer in saved  # a retried download announces its state again
        if not is_stored and have_diverged(my_outer, description):
            save_fork(mine, description, trace)
            saved.append(my_outer)

    outer.storage.before_replace = before_replace
    joined = enter(step)
    if held:
        save_fork(held.pop(), outer.describe(), trace)
    return joined


def save_fork(before: Saved, now: Mapping[str, Any], trace: Trace) -> None:
    """Save the state ``before`` if it has diverged from the outer state described by ``now``.

    Writes the outer state and hard links to the newest checkpoint. Raises UserError if writing an unexpected fork fails,
    because the island may hold the only copy.
    """
    description, tensors = before
    mine = description["outer"]
    if trace.folder is None or not have_diverged(mine, now):
        return
    lineage = "".join(entry["lineage"][:4] for entry in mine["fragments"])[:12]
    fork = fork_between(mine, now)
    is_overtaken = fork is not None and fork.is_expected
    kept = IslandPaths(trace.folder).forks / f"{OVERTAKEN * is_overtaken}slot-{mine['slot']}-{lineage}"
    if is_overtaken:
        for earlier in set(kept.parent.glob(f"{OVERTAKEN}*")) - {kept}:
            shutil.rmtree(earlier, ignore_errors=True)
    is_rollback = was_discarded(mine, now)  # which sets the checkpoints aside itself
    is_expected = is_rollback or is_overtaken
    checkpoint = None if is_rollback else _newest_checkpoint(trace.folder)
    try:
        if not StepPaths(kept).description.exists():  # otherwise an earlier incarnation has saved it
            if checkpoint is not None:
                shutil.copytree(checkpoint, kept / checkpoint.name, copy_function=_link, dirs_exist_ok=True)
            write_outer(kept, dict(description), dict(tensors))
    except OSError as error:
        if is_expected:  # the user has agreed to give such a history up
            shutil.rmtree(kept, ignore_errors=True)
            logger.warning("the discarded outer state cannot be kept in %s: %s", kept, error.strerror)
            return
        raise UserError(
            f"island {trace.island} has a diverged history, which cannot be saved to {kept} before loading the run's "
            f"state ({error.strerror}); free disk space there (job.dump_folder), or copy the island's folder to a larger disk"
        ) from error
    if is_expected:
        cause = "a rollback" if is_rollback else "a history with more tokens"
        logger.info("the outer state of slot %d, which %s replaces, is kept in %s", mine["slot"], cause, kept)
        return
    count = len(mine["fragments"])  # each fragment counts the same tokens
    message = (
        f"island {trace.island} holds a history (slot {mine['slot']}, {tokens_of(mine) // count} committed tokens) that has "
        f"diverged from the run's (slot {now['slot']}, {tokens_of(now) // count} committed tokens), or is too old to "
        "compare; the island continues from the run's state. Unless you delete it to free the space, its own state is "
        f"kept in {kept}"
    )
    logger.warning("%s", message)
    trace.event("error", kind="fork", message=message)


def _newest_checkpoint(folder: Path) -> Path | None:
    """Find the newest complete checkpoint anywhere below the island's folder."""
    places = {file.parent.parent for file in folder.rglob(f"{ANY_STEP}/{StepPaths.commit_marker}")}
    numbers = {
        path: marker.number
        for place in places
        if not {IslandPaths.forks, DISCARDED} & {*place.relative_to(folder).parts}
        for path, marker in complete_checkpoints(place)
    }
    return max(numbers, key=lambda path: numbers[path], default=None)


def _link(source: str, target: str) -> None:
    """Hard-link a file if the file system allows. This is safe because checkpoint files are immutable."""
    if os.path.exists(target):
        return
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


class RollbackRequests:
    """Loads the rollbacks that ``torchtitan-diloco rollback`` has requested in the island's run folder.

    ``island_folder`` is None if the island has no folder. Methods raise UserError.

    A request is pending until the outer state has its generation, so it applies once however often the island restarts.
    ``load`` runs in the thread of a join. This class changes only the outer state; ``Entry._roll_back`` resets the rest.
    """

    def __init__(self, island_folder: Path | None) -> None:
        self._run = island_folder and RunPaths.of_island(island_folder).path

    def is_pending(self, state: OuterState) -> bool:
        return self._run is not None and requested_generation(self._run) > state.generation

    def _pending(self, state: OuterState) -> Snapshot | None:
        return newest_request(self._run) if self._run and self.is_pending(state) else None

    def accept_in_place(self, state: OuterState, step: int) -> None:
        """Mark a state, restored at run progress ``step``, as rolled back if it is the request's target.

        The island then resumes from its checkpoint as if the later ones had never existed.
        """
        request = self._pending(state)
        if request is None or step > request.step:
            return
        mine = state.describe()
        if all(mine[key] == request.outer[key] for key in ("slot", "fragments", "positions")):
            state.rollbacks = request.rollbacks

    def load(self, state: OuterState) -> bool:
        """Replace the state if a request is pending, and return whether one was. Blocks."""
        if (request := self._pending(state)) is None:
            return False
        storage = state.storage
        storage.before_replace(request.outer)  # stores the discarded state; see ``save_fork``
        # Free memory first, so that the gateway does not hold two outer states in memory.
        for fragment in state.states:
            storage.offload(fragment)
        try:
            saved = OuterParts().read(
                request.path, allocate=lambda name: storage.new_values(_fragment_index(name))
            )
            state.restore(request.outer, saved[1] if saved else {})
        except (UserError, ValueError) as error:
            why = error.problem if isinstance(error, Damaged) else Finding.of(error).message
            raise damaged_request(request.path, why) from error
        return True


def _fragment_index(tensor_name: str) -> int:
    return int(tensor_name.rpartition(".")[2])
