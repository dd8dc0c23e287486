"""The work of `torchtitan-diloco branch`: derive a branch's file from that of its run, and pin its origin."""

import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from torchtitan_diloco.config.branches import with_cooldown
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, escape, require_expanded
from torchtitan_diloco.config.schema.ranges import FOLDER_NAME
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.pins import pin
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init.branch.data import lengthen_sequences, note_dropped_cap, set_mixture
from torchtitan_diloco.workflows.init.branch.document import BranchDraft
from torchtitan_diloco.workflows.init.branch.origin import choose_origin
from torchtitan_diloco.workflows.init.branch.places import move_apart
from torchtitan_diloco.workflows.init.branch.schedule import set_length
from torchtitan_diloco.workflows.init.draft import already_exists

_OF_ONE_START = (
    *("checkpoint.initial_load_path", "checkpoint.initial_load_model_only", "checkpoint.initial_load_ignore"),
    *("checkpoint.initial_load_amendments", "checkpoint.initial_load_mixture", "checkpoint.allow_changes"),
    *("checkpoint.initial_load_in_hf", "checkpoint.initial_load_in_hf_quantized", "checkpoint.load_step"),
    *("checkpoint.exclude_from_loading", "semi_sync.decoupled.replay", "job.description"),
)
"""The keys that say how the run has begun or resumed, which do not hold for its branch."""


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


def write_branch(file: Path, request: Request) -> tuple[Resolved, list[str]]:
    """Write the branch's file and its origin. Return its settings, and lines that say what was chosen.

    Raises UserError, and then leaves neither.
    """
    run = _load(file)
    name = request.output.stem
    pinned = Path(f"{name}.origin")
    _require_free(run, request.output, pinned)
    origin = choose_origin(run.config, request.at, request.step)
    point = BranchPoint.read(origin.folder)
    draft = BranchDraft(run, request.output)
    draft.command = f"A branch of the run {run.config.job.name}, from {origin.title}"
    draft.remarks.append(f"The branch starts from {origin.title}, which is now also in {pinned}.")
    for key in _OF_ONE_START:
        draft.drop(key)
    draft.put("job.name", name)
    draft.put("checkpoint.initial_load_path", escape(str(pinned)), "every site needs this folder")
    draft.put("checkpoint.initial_load_model_only", False)
    set_mixture(draft, point, request.weights)
    if request.seq_len is not None:
        lengthen_sequences(draft, point, request.seq_len)
    move_apart(draft, request.port)
    with ExitStack() as undo, TemporaryDirectory() as scratch:
        with writing_to(pinned, "--output"):
            pin(origin.folder, pinned)
        undo.callback(shutil.rmtree, pinned)
        trial = Path(scratch, request.output.name)
        set_length(draft, point, origin.progress, request.cooldown, request.cooldown_steps, trial)
        if file.is_dir():  # its copy of the settings has every key
            draft.drop_defaults(trial)
        branch = draft.load(trial)
        _require_fit(branch)
        note_dropped_cap(draft, point, branch.config)
        draft.write()
        undo.pop_all()
    return load_config(request.output), [*draft.remarks, *_cautions(run, request.output)]


def _load(file: Path) -> Resolved:
    if file.is_dir():
        if not RunPaths(file).config.is_file():
            raise UserError(f"RUN: {file} has no {RunPaths.config}; give the run's TOML file")
        # The folder may have been moved, or `run` may have been started in another working directory.
        place = {DUMP_FOLDER: escape(str(file.parent)), "job.name": file.resolve().name}
        run = load_config(RunPaths(file).config, place)
    else:
        run = load_config(file).with_model()
    if not run.config.semi_sync.traits.shared_anchor:
        raise UserError(
            f'semi_sync.method = "{run.config.semi_sync.method}" has no global model for `branch`; write the '
            "branch's file yourself (docs/reference/long-runs.md#starting-a-branch)"
        )
    if not run.config.hub.dir:
        require_expanded(run.config, [DUMP_FOLDER])
    return run


def _require_free(run: Resolved, output: Path, pinned: Path) -> None:
    name = output.stem
    if output.suffix != ".toml" or not (FOLDER_NAME.holds(name) and re.fullmatch(r"\w[\w.+-]*", name)):
        raise UserError(f"--output {output}: give a file such as anneal.toml, whose name the branch gets")
    if name == run.config.job.name:
        raise UserError(
            f"--output {output}: {name} is the name of the run; choose another one for its branch"
        )
    for path in (output, pinned, run_folder(run.config).with_name(name)):
        if os.path.lexists(path):
            raise already_exists(path)


def _require_fit(branch: Resolved) -> None:
    """Raise UserError if a job would refuse the origin, as when the run was started with another model than its file's."""
    with_cooldown(branch.config)
    purpose = findings.Purpose(stops_at=(findings.initial_weights,)).only_stopping()
    findings.require_no_errors(findings.check(branch, purpose))


def _cautions(run: Resolved, output: Path) -> Iterator[str]:
    if command := run.config.milestones.command:
        yield (
            f"Its milestones go to `{shlex.join(command[:1])}` too. If that publishes them, give it another place in "
            f"{output}."
        )
