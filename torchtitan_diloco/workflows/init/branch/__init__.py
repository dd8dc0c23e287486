"""The work of `torchtitan-diloco branch`: derive a branch's file from that of its run, and pin its origin.

``keys.py`` declares which keys are inherited, derived or left out. Each of the other modules derives one group of them.
"""

import os
import re
import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, escape, require_expanded
from torchtitan_diloco.config.schema.ranges import FOLDER_NAME
from torchtitan_diloco.errors import Finding, UserError, writing_to
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.pins import pin
from torchtitan_diloco.workflows.init.branch.checks import validate_branch
from torchtitan_diloco.workflows.init.branch.context import lengthen_sequences
from torchtitan_diloco.workflows.init.branch.document import BranchDraft
from torchtitan_diloco.workflows.init.branch.mixture import set_mixture
from torchtitan_diloco.workflows.init.branch.origin import Origin, choose_origin, start_from
from torchtitan_diloco.workflows.init.branch.places import move_apart
from torchtitan_diloco.workflows.init.branch.schedule import set_length
from torchtitan_diloco.workflows.init.draft import already_exists


@dataclass(frozen=True, kw_only=True, slots=True)
class Request:
    """What the user gives to `branch`, whose options describe the fields."""

    output: Path
    at: int | None = None
    step: int | None = None
    cooldown: int | None = None
    cooldown_steps: int | None = None
    weights: str | None = None
    seq_len: int | None = None
    port: int | None = None

    @property
    def name(self) -> str:
        """The branch's ``job.name``."""
        return self.output.stem

    @property
    def pin(self) -> Path:
        """The folder that keeps the origin's files, even after the run has pruned them."""
        return Path(f"{self.name}.origin")

    @property
    def is_cooldown(self) -> bool:
        return bool(self.cooldown or self.cooldown_steps)


@dataclass(frozen=True, slots=True)
class Branch:
    """A branch that has been written.

    Attributes:
        remarks: Lines that tell the user what was chosen.
        warnings: Those of `validate`.
    """

    resolved: Resolved
    remarks: list[str]
    warnings: list[Finding]


def write_branch(file: Path, request: Request) -> Branch:
    """Write the branch's file and pin its origin. ``file`` is the run's TOML file or its folder.

    Raises UserError, and then leaves neither.
    """
    run = _load_run(file)
    _require_unused_name(run, request)
    origin = choose_origin(run.config, request.at, request.step)
    with ExitStack() as undo, TemporaryDirectory() as scratch:
        with writing_to(request.pin, "--output"):
            pin(origin.folder, request.pin)
        undo.callback(shutil.rmtree, request.pin)

        draft = BranchDraft(run, request.output, Path(scratch))
        _derive_keys(draft, origin, request)
        if file.is_dir():  # a run's folder has a file with every key
            draft.drop_defaults()
        draft.resolve()  # its errors do not name a file that is about to be removed
        draft.write()
        undo.callback(request.output.unlink)

        # Some checks look for files beside the branch's, so they need it in its final place.
        branch = load_config(request.output).with_model()
        warnings = validate_branch(branch, run)
        undo.pop_all()
    return Branch(branch, draft.remarks, warnings)


def _derive_keys(draft: BranchDraft, origin: Origin, request: Request) -> None:
    draft.put("job.name", request.name)
    point = start_from(draft, origin, request.pin)
    set_mixture(draft, point, request.weights, keeps_stages=not request.is_cooldown)
    if request.seq_len is not None:
        lengthen_sequences(draft, point, request.seq_len)
    move_apart(draft, request.port)
    set_length(draft, point, origin.progress, request.cooldown, request.cooldown_steps)


def _load_run(file: Path) -> Resolved:
    """Load the run's settings. Raises UserError if `branch` does not support them."""
    run = _load_folder(file) if file.is_dir() else load_config(file).with_model()
    semi_sync = run.config.semi_sync
    if not semi_sync.traits.shared_anchor:
        raise UserError(
            f'semi_sync.method = "{semi_sync.method}" has no global model for `branch`; write the '
            "branch's file yourself (docs/reference/long-runs.md#starting-a-branch)"
        )
    if not run.config.hub.dir:  # the milestones are then below the dump folder
        require_expanded(run.config, [DUMP_FOLDER])
    return run


def _load_folder(folder: Path) -> Resolved:
    """Load the settings that `run` has written into a run's folder. Raises UserError."""
    file = RunPaths(folder).config
    if not file.is_file():
        raise UserError(f"RUN: {folder} has no {RunPaths.config}; give the run's TOML file")
    # The folder may have been moved, or `run` may have been started in another working directory.
    place = {DUMP_FOLDER: escape(str(folder.parent)), "job.name": folder.resolve().name}
    return load_config(file, place)


def _require_unused_name(run: Resolved, request: Request) -> None:
    """Raise UserError unless the output gives a valid name, under which no file, origin or run exists yet."""
    output = request.output
    name = request.name
    is_valid = FOLDER_NAME.holds(name) and re.fullmatch(r"\w[\w.+-]*", name)
    if output.suffix != ".toml" or not is_valid:
        raise UserError(f"--output {output}: give a file such as anneal.toml, whose name the branch gets")
    if name == run.config.job.name:
        raise UserError(
            f"--output {output}: {name} is the name of the run; choose another one for its branch"
        )
    for path in (output, request.pin, run_folder(run.config).with_name(name)):
        if os.path.lexists(path):
            raise already_exists(path)
