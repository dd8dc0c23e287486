"""Choose the milestone or checkpoint from which a branch starts, and name it in the branch's file."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.parsing.expansion import escape
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.milestones import tokens_in
from torchtitan_diloco.workflows.init.branch.document import BranchDraft

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.checkpoints import Checkpoint

NEAR = 0.01
"""The share by which the merged tokens of a state may differ from those that are asked for."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A stored state of the run, with its run ``progress`` and merged ``tokens``. See `Milestone` for ``marks``."""

    folder: Path
    is_milestone: bool
    progress: int
    tokens: int
    marks: range = range(0)

    @classmethod
    def of(cls, state: "Checkpoint") -> "Origin":
        tokens = tokens_in(state.outer["outer"], state.files)
        if milestone := state.milestone:
            return cls(state.folder, True, state.step, milestone.tokens or tokens, milestone.marks)
        return cls(state.folder, False, BranchPoint.read(state.folder).progress(state.step), tokens)

    @property
    def title(self) -> str:
        kind = "milestone" if self.is_milestone else "checkpoint"
        return f"the {kind} of step {self.progress:,}, at {self.tokens:,} tokens"


def choose_origin(config: RunConfig, at: int | None, step: int | None) -> Origin:
    """Return the state at these merged tokens or at this step, or else the newest milestone. Raises UserError."""
    checkpoints, milestones = _stored(config)
    if step is not None:  # a checkpoint also has the inner optimizer's state
        option = f"--step {step}"
        found = [one for one in (*checkpoints, *milestones) if one.progress == step]
    elif at is not None:
        option = f"--at {at:,}"
        # A site that was away has passed several marks at once, and its milestone stands only for the last.
        marked = (one for one in milestones if at in one.marks[-1:])
        found = sorted(marked, key=lambda one: one.tokens)
        near = (one for one in (*milestones, *checkpoints) if abs(one.tokens - at) <= NEAR * at)
        found += sorted(near, key=lambda one: abs(one.tokens - at))
    else:
        option = "RUN"
        found = sorted(milestones or checkpoints, key=lambda one: one.tokens, reverse=True)
    if found:
        return found[0]
    kept = sorted({(one.tokens, one.progress) for one in (*checkpoints, *milestones)})
    listed = ", ".join(f"{tokens:,} tokens (step {progress})" for tokens, progress in kept)
    remedy = f"there are {listed}" if kept else "run the command at a site that has a checkpoint"
    raise UserError(f"{option}: this machine has no such state of the run; {remedy}")


def start_from(draft: BranchDraft, origin: Origin, pin: Path) -> BranchPoint:
    """Let the branch continue from the ``pin`` of its origin, and return that state. Raises UserError."""
    draft.command = f"A branch of the run {draft.run.job.name}, from {origin.title}"
    draft.remarks.insert(0, f"The branch starts from {origin.title}, which is now also in {pin}.")
    draft.replace("checkpoint.initial_load_path", escape(str(pin)), "every site needs this folder")
    draft.replace("checkpoint.initial_load_model_only", False)
    return BranchPoint.read(pin)


def _stored(config: RunConfig) -> tuple[list[Origin], list[Origin]]:
    """List the checkpoints and the milestones of the run's history that a branch can start from."""
    from torchtitan_diloco.workflows.export.checkpoints import stored_states  # slow: imports torch

    folders = [run_folder(view) for view in (config, *island_configs(config))]
    folder = next((each for each in folders if RunPaths(each).island_folders()), folders[0])
    try:
        checkpoints, milestones = stored_states(folder, config, island=None, hub=False)
    except UserError as error:
        raise UserError(
            f"{error}. Run `branch` in the folder of the run's hub or of a site, once that has a milestone"
        ) from error
    if config.model.freeze:  # a milestone lacks the frozen parameters
        milestones = []
    return (
        [Origin.of(one) for one in checkpoints if one.anchors and not one.caveat],
        [Origin.of(one) for one in milestones if one.anchors],
    )
