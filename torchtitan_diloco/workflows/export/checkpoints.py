"""Select a checkpoint, a milestone or a mean of milestones to export, and read its global parameters."""

import json
import os
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import SafetensorError, safe_open
from torch.distributed.checkpoint.api import CheckpointException

from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.frozen import WITHOUT_FROZEN
from torchtitan_diloco.net.mark_status import ask_lighthouse
from torchtitan_diloco.observe.reading import latest_event, read_state
from torchtitan_diloco.observe.summary.folder import load_hub_state
from torchtitan_diloco.outer.digest import Checksum
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.history.lineage import is_ancestor, tokens_of
from torchtitan_diloco.outer.history.rollback import generation_of, is_discarded, rollbacks_of
from torchtitan_diloco.outer.spec import FROZEN
from torchtitan_diloco.store import commit_marker
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.dcp_metadata import accept_newer_metadata
from torchtitan_diloco.store.folder import MILESTONES, HubPaths, IslandPaths, RunPaths, StepPaths, island_name
from torchtitan_diloco.store.hub_state import owner_of
from torchtitan_diloco.store.milestones import (
    Milestone,
    holds_final_model,
    is_milestone,
    list_milestones,
    read_milestone,
)
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.outer_state import parts_by_tensor
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state, requested_rollbacks
from torchtitan_diloco.workflows.export.mixture_window import mixture_start

AT_ONCE = 1 << 24
"""Values that are read at once."""
AVERAGED_AT_ONCE = 1 << 20

LOST = "its history has lost against one with more tokens, with which the run has ended at another site"

Average = int | Literal["auto"]

AVERAGED_SHARE = Fraction(1, 3)
"""The share of the run's own steps with its present mixture that "auto" covers at the peak learning rate. A count would
not do, because older milestones are further apart."""
LOW_RATE = 0.5
"""The share of the peak learning rate at which that window has shrunk to nothing."""
WIDEST_AVERAGED_SHARE = 0.6
"""A mean that covers more than this share of the steps gets a warning."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A complete checkpoint or milestone, with file hashes and outer state metadata (empty if absent).

    Attributes:
        island: The island that wrote it; None for the hub, or if that is unknown.
        fallback: For a milestone, a checkpoint of the same run, if there is one.
        caveat: A warning, such as why this is known not to be the run's newest or final model.
        earlier: If a mean of milestones is asked for, the others in it, oldest first. See `newest_mean`.
    """

    island: int | None
    step: int
    folder: Path
    files: commit_marker.Files
    outer: Mapping[str, Any] = field(default_factory=dict)
    milestone: Milestone | None = None
    fallback: "Checkpoint | None" = None
    caveat: str = ""
    earlier: tuple["Checkpoint", ...] = ()

    @property
    def averaged_steps(self) -> list[int]:
        """The steps of the milestones in the mean; empty for a single model."""
        return [one.step for one in (*self.earlier, self) if self.earlier]

    def describe(self) -> str:
        if self.earlier:
            return (
                f"the mean of the milestones of steps {_listed(self.averaged_steps)} in {self.folder.parent}"
            )
        if self.milestone is None and self.island is None:
            return f"the checkpoint {self.folder}"
        if self.milestone is None:
            return f"step {self.step} of island {self.island}"
        return f"the milestone of step {self.step} in {self.folder.parent}"

    def record(self, tokenizer: bool = True) -> ModelRecord | None:
        """Read the model record; None for earlier releases. Raises UserError."""
        return ModelRecord.read(self.folder, self.files, "RUN", tokenizer)

    def with_model(self) -> "Checkpoint":
        """Return the checkpoint that supplies the constant tensors which the anchors omit. Raises UserError."""
        if self.milestone is None or not self.anchors:
            return self
        if self.fallback is None:
            raise UserError(
                f"RUN: {self.folder} lacks this model's frozen parameters or integer buffers; give a run folder that "
                "also holds a checkpoint of an island"
            )
        return self.fallback

    @property
    def anchors(self) -> bool:
        """Whether anchors are stored; otherwise the island's parameters are the global ones."""
        return "outer" in self.outer

    def rank(self) -> tuple[int, int, int, int]:
        """Return the sort key across islands: latest rollback, most committed tokens, then latest step."""
        state = self.outer["outer"] if self.anchors else {"fragments": ()}
        return generation_of(state), tokens_of(state), self.step, -(self.island or 0)


def newest(
    run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool = False
) -> Checkpoint:
    """Return the checkpoint with the most progress, optionally restricted to an island and a step.

    If no checkpoint matches, a milestone can. With ``hub``, only the hub's milestones do. ``run`` may also be a single state.

    Raises:
        UserError: Nothing matches; the message lists the alternatives.
    """
    return _with_caveat(_select(run, config, island, step, hub), run, config, island)


def _with_caveat(chosen: Checkpoint, run: Path, config: RunConfig, island: int | None) -> Checkpoint:
    """Add a warning if the run has, or will have, a later model."""
    if chosen.anchors:
        island = None  # all islands hold the same model, so another may have a later state of it
    caveat = "; ".join(filter(None, [chosen.caveat, _caveat(chosen, run, config, island)]))
    return replace(chosen, caveat=caveat and f"{chosen.describe()} is not the run's final model: {caveat}")


def _caveat(chosen: Checkpoint, run: Path, config: RunConfig, island: int | None) -> str:
    """Say what shows that the run has, or will have, a later model than ``chosen``."""
    if is_milestone(run):
        run = run.resolve().parent.parent  # the hub's folder, or an island's checkpoint folder
    rivals: list[Checkpoint] = []
    with suppress(UserError, OSError):  # what was not asked for need not be usable
        rivals += _hub_milestones(run, config)
        rivals += _complete_checkpoints(run, None)[:1]
        rivals.append(_select(run, config, island, None, False))
    # Islands may count their steps differently, so committed tokens decide wherever there are any.
    progress = lambda one: one.rank()[: 2 if chosen.anchors else 3]
    if (latest := max([chosen, *rivals], key=progress)) is not chosen:
        return f"{latest.describe()} is newer"
    if chosen.anchors and any(
        _is_past(folder, chosen.outer["outer"]) for folder in _hub_folders(run, config)
    ):
        return "the hub has merged later work, which the islands' latest checkpoints may hold"
    state = None if chosen.island is None else read_state(run / island_name(chosen.island))
    if state is None:
        return ""
    if state.state == "done":
        # With a reason, it has found the run finished, and has not received the final model.
        return state.reason
    return "this island has not finished, and another site may hold a newer model"


def _is_past(hub: Path, outer: Mapping[str, Any]) -> bool:
    """Whether a hub's folder shows commits after the state ``outer``. A backup has only the hub's reports."""
    with suppress(OSError, ValueError, KeyError, TypeError):  # without a readable state, the reports decide
        saved = json.loads(HubPaths(hub).state.read_bytes())["state"]
        if (generation_of(saved), tokens_of(saved)) > (generation_of(outer), tokens_of(outer)):
            return True
    reported = load_hub_state(hub, 0.0)
    if reported is None or reported.last_slot is None:
        return False
    return (max(reported.rollbacks, default=0), reported.last_slot) >= (generation_of(outer), outer["slot"])


def _select(run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool) -> Checkpoint:
    if is_milestone(run):
        if island is not None or step is not None or hub:
            raise UserError(f"RUN: {run} is a single milestone; remove --island, --step and --hub")
        try:
            return _with_fallback(_of_milestone(None, read_milestone(run)), None)
        except ValueError as error:
            raise UserError(f"RUN: the milestone {run} cannot be used: {error}") from None
    if os.path.isfile(StepPaths(run).commit_marker):  # such as the origin of a branch
        return _single_checkpoint(run, has_choice=island is not None or step is not None or hub)
    found, kept = stored_states(run, config, island, hub)
    # Use save order: after a rewind, a higher step may belong to discarded history.
    fitting: dict[int | None, Checkpoint] = {}
    for checkpoint in () if hub else found:
        if step in (None, checkpoint.step):
            fitting.setdefault(checkpoint.island, checkpoint)
    if fitting:
        return max(fitting.values(), key=Checkpoint.rank)
    if matching := [one for one in kept if step in (None, one.step)]:
        return _with_fallback(max(matching, key=Checkpoint.rank), found[0] if found else None)
    steps = _listed(one.step for one in (kept if hub else [*found, *kept]))
    raise UserError(
        f"--step: {_whose(run, island, hub)} has no checkpoint of step {step}; available steps: {steps}"
    )


def _single_checkpoint(folder: Path, *, has_choice: bool) -> Checkpoint:
    if has_choice:
        raise UserError(f"RUN: {folder} is a single checkpoint; remove --island, --step and --hub")
    try:
        marker = commit_marker.read_marker(folder)
    except ValueError as error:
        raise UserError(f"RUN: the checkpoint {folder} cannot be used: {error}") from None
    return Checkpoint(None, marker.step, folder, marker.files, _outer(folder))


def stored_states(
    run: Path, config: RunConfig, island: int | None, hub: bool
) -> tuple[list[Checkpoint], list[Checkpoint]]:
    """Return the checkpoints and milestones that no rollback or fork has discarded. Raises UserError if there are none.

    With ``hub``, the milestones are only the hub's. If ``run`` is a milestone, all states beside it are returned.
    """
    if is_milestone(run):
        place = run.resolve().parent
        checkpoints = _complete_checkpoints(place.parent, None)
        return checkpoints, [_of_milestone(None, one) for one in list_milestones(place)]
    if hub and island is not None:
        raise UserError("--hub cannot be combined with --island; remove one of them")
    at_hub = _hub_milestones(run, config) if island is None else []
    if hub and not at_hub:
        raise UserError(
            f"--hub: {run} has no milestones of a hub; before the run's end they need milestones.interval, and are in hub.dir"
        )
    found: list[Checkpoint] = []
    kept = list(at_hub)
    for number, folder in _island_folders(run, config, island, required=not at_hub).items():
        own = for_island(config, number) if config.islands else config
        require_expanded(own, ["checkpoint.folder"])
        place = folder / own.checkpoint.folder
        place = place if place.is_dir() else _saved_in(folder) or place
        ask_lighthouse(own, number, folder, place)
        known = KnownHistory.of(folder, newest_state(place))
        own_checkpoints = _complete_checkpoints(place, number)
        # The newest one stays even if it has lost, since it may be the only model that is left.
        found += [
            one if _unless_lost([one], known) else replace(one, caveat=LOST) for one in own_checkpoints[:1]
        ]
        found += _unless_lost(own_checkpoints[1:], known)
        own_milestones = [_of_milestone(number, one) for one in list_milestones(place / MILESTONES)]
        kept += _unless_lost(own_milestones, known)
    # An island that has yet to follow a rollback still has the discarded history in place.
    states = [one.outer["outer"] for one in (*found, *kept) if one.anchors]
    rollbacks = [*requested_rollbacks(run), *(each for state in states for each in rollbacks_of(state))]
    survives = lambda one: not (one.anchors and is_discarded(one.outer["outer"], rollbacks))
    found, kept, at_hub = (list(filter(survives, each)) for each in (found, kept, at_hub))
    if not found and not kept:
        raise UserError(f"RUN: {_whose(run, island, hub)} has no complete checkpoint")
    return found, at_hub if hub else kept


def _unless_lost(states: list[Checkpoint], known: KnownHistory) -> list[Checkpoint]:
    return [one for one in states if not (one.anchors and known.has_lost(one.outer["outer"]))]


def _whose(run: Path, island: int | None, hub: bool) -> str:
    return f"the hub of {run}" if hub else f"island {island} of {run}" if island is not None else str(run)


def _complete_checkpoints(folder: Path, island: int | None) -> list[Checkpoint]:
    """List the complete checkpoints in a checkpoint folder, newest first."""
    return [
        Checkpoint(island, marker.step, path, marker.files, _outer(path))
        for path, marker in commit_marker.complete_checkpoints(folder)
    ]


def _island_folders(run: Path, config: RunConfig, island: int | None, required: bool) -> dict[int, Path]:
    folders = RunPaths(run).island_folders()
    if not folders and required:
        raise UserError(
            f"RUN: {run} holds no islands; give the folder of a run, <job.dump_folder>/<job.name>"
        )
    if island is not None and island not in folders:
        raise UserError(f"--island: {run} has no island {island}; available islands: {_listed(folders)}")
    if island is None and config.semi_sync.traits.standalone and len(folders) > 1:
        raise UserError(
            f'--island: the islands of this run have trained on their own (semi_sync.method = "none"); choose one of '
            f"{_listed(folders)}"
        )
    return folders if island is None else {island: folders[island]}


def _saved_in(island: Path) -> Path | None:
    """Return the folder of the last checkpoint in an island's event log, for a run whose configuration is not at hand."""
    saved = latest_event(IslandPaths(island).events, lambda event: event["event"] == "checkpoint")
    if not (saved and saved.get("path")):
        return None
    folder = Path(saved["path"]).parent
    # The run may have been moved, or started in another working directory.
    below = (island / folder.relative_to(parent) for parent in folder.parents if parent.name == island.name)
    return next(filter(Path.is_dir, below), folder if folder.is_absolute() else None)


def _hub_folders(run: Path, config: RunConfig) -> list[Path]:
    """List the places where the hub's folder may be. ``run`` may be that folder itself."""
    return [run, RunPaths(run).hub, *(_own_hub_dirs(run, config) if config.hub.dir else [])]


def _own_hub_dirs(run: Path, config: RunConfig) -> list[Path]:
    """Return hub.dir or, if a later run has taken that over, the subfolder to which this run's state was moved."""
    folder = Path(config.hub.dir)
    try:
        run_id = json.loads(RunPaths(run).launch_record.read_bytes())["run_id"]
        owner = owner_of(folder)
    except (OSError, ValueError, KeyError, TypeError):  # only `run` gives a run an id
        return [folder]
    moved = [one for one in folder.glob("earlier.*") if (was := owner_of(one)) and was.run_id == run_id]
    # A manually started hub knows only the run's name.
    is_own = owner is None or owner.run_id in (run_id, config.job.name)
    return moved or ([folder] if is_own else [])


def _hub_milestones(run: Path, config: RunConfig) -> list[Checkpoint]:
    places = _hub_folders(run, config)
    found = next(filter(None, (list_milestones(place / MILESTONES) for place in places)), [])
    return [_of_milestone(None, one) for one in found]


def _of_milestone(island: int | None, milestone: Milestone) -> Checkpoint:
    outer = _outer(milestone.path)
    if milestone.hub and FROZEN in milestone.hub["spec"]["settings"]:
        outer[WITHOUT_FROZEN] = True
    return Checkpoint(island, milestone.step, milestone.path, milestone.files, outer, milestone)


def _with_fallback(chosen: Checkpoint, fallback: Checkpoint | None) -> Checkpoint:
    """Return a milestone that is ready to be read. Raises UserError if it lacks files."""
    assert chosen.milestone is not None
    chosen.milestone.require_files()
    return replace(chosen, fallback=fallback)


def _listed(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(set(numbers))))


def _outer(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(StepPaths(folder).description.read_text()))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise UserError(
            f"RUN: {StepPaths(folder).description} is damaged ({error}); give another --step or --island"
        ) from error


def newest_mean(
    run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool, count: Average
) -> Checkpoint:
    """Return the newest milestone, or that of ``step``, with the earlier ones to average. Raises UserError.

    The mean stands in for a model with a decayed learning rate: it removes much of the noise that a constant rate leaves
    in the weights (Izmailov et al., 2018, arXiv:1803.05407; Hägele et al., 2024, arXiv:2405.18392). ``run`` may also be a
    milestone, which is then the last of the window.
    """
    history = _history(run, config, island, step, hub)
    last = history[-1]
    steps = [one.step for one in history]
    began = mixture_start([one.milestone for one in history if one.milestone])
    is_decayed = False
    if count == "auto":
        share = _averaged_share(last)
        is_decayed = not share
        count = sum(last.step - each <= share * (last.step - began) for each in steps)
    if count > len(history):
        raise UserError(
            f"--average: {last.folder.parent} has only {len(history)} milestone(s) of this history, of steps {steps}; "
            "give a smaller number, or `auto`"
        )
    if count > 1 and steps[-count] <= began:
        raise UserError(
            f"--average: the mixture has changed since step {steps[-count]}, so the mean would lack what the model has "
            f"learned since; give at most {sum(each > began for each in steps)}, or `auto`"
        )
    window = history[-count:]
    for one in window:
        _with_fallback(one, None)  # raises an error if files are missing
    caveats = [_with_caveat(last, run, config, island).caveat]
    if not is_decayed:
        caveats.append(_average_caveat(steps[-count:], began))
    return replace(last, earlier=tuple(window[:-1]), caveat="; ".join(filter(None, caveats)))


def _averaged_share(last: Checkpoint) -> Fraction:
    """Return the share of the steps that "auto" covers. A falling rate leaves less noise for a mean to remove."""
    point = BranchPoint.read(last.folder)
    schedule = point.schedule()
    is_known = schedule is not None and not is_user_base(point.settings()["job"]["base"])
    if not is_known and holds_final_model(last.folder):
        return Fraction(0)  # most schedules end with a decay
    rate = schedule.rate(schedule.position(last.step, point.merged_tokens())) if schedule else 1.0
    rate *= min(1.0, point.lr_scale())
    return AVERAGED_SHARE * Fraction(max(0.0, rate - LOW_RATE) / (1 - LOW_RATE))


def _average_caveat(steps: Sequence[int], began: int) -> str:
    if len(steps) == 1:
        return f"only the milestone of step {steps[0]} is used; a mean needs more recent ones before it"
    if steps[0] - began < (1 - WIDEST_AVERAGED_SHARE) * (steps[-1] - began):
        return (
            f"the milestone of step {steps[0]} is so much older than that of step {steps[-1]} that their mean is "
            "likely to be worse than a narrower one; give --average auto"
        )
    return ""


def _history(
    run: Path, config: RunConfig, island: int | None, step: int | None, hub: bool
) -> list[Checkpoint]:
    """List the last milestone of the window and its ancestors in the same folder, oldest first."""
    named = newest(run, config, island, step, hub).folder.resolve() if is_milestone(run) else None
    checkpoints, milestones = stored_states(run, config, island, hub)
    if not all(one.anchors for one in milestones):
        raise UserError(
            f'--average: semi_sync.method = "{config.semi_sync.method}" keeps no global parameters in its milestones; '
            "leave the option out"
        )
    ends = [one for one in milestones if step in (None, one.step) and named in (None, one.folder.resolve())]
    # A site keeps the milestones of a history that has lost against another. Its latest state shows which ones those are.
    latest = max([*checkpoints, *milestones], key=Checkpoint.rank)
    ends = [one for one in ends if _leads_to(one, latest)]
    if not ends:
        found = sorted({one.step for one in milestones if _leads_to(one, latest)})
        remedy = f"the run's history has those of steps {found}" if found else "set milestones.interval"
        raise UserError(f"--average: {run} has no such milestone, or the run has discarded it; {remedy}")
    histories = [
        [one for one in milestones if one.folder.parent == end.folder.parent and _leads_to(one, end)]
        for end in ends
    ]
    history = max(histories, key=lambda each: (each[-1].rank()[:2], len(each)))
    return [*history[:-1], _with_fallback(history[-1], next(iter(checkpoints), None))]


def _leads_to(earlier: Checkpoint, later: Checkpoint) -> bool:
    return is_ancestor(earlier.outer["outer"], later.outer["outer"])


@contextmanager
def reading(checkpoint: Checkpoint) -> Iterator[None]:
    """Context for using torch's distributed checkpoints in one process. Turns their failures into UserError."""
    accept_newer_metadata()
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="torch.distributed is")
            yield
    except CheckpointException as error:
        raise UserError(
            f"RUN: {checkpoint.folder} cannot be read; give another --step or --island"
        ) from error


class Anchors:
    """The global parameters in a checkpoint, or their mean with its ``earlier`` ones, read from the disk piece by piece."""

    def __init__(self, checkpoint: Checkpoint, fragments: Sequence[Fragment]) -> None:
        """Verify the anchors. Raises UserError if a fragment is missing or does not match its digest."""
        self._earlier = [Anchors(one, fragments) for one in checkpoint.earlier]
        self._files: dict[str, Path] = {}
        self._pieces: dict[str, list[tuple[int, Piece]]] = {}
        for fragment in fragments:
            for piece in fragment.pieces:
                self._pieces.setdefault(piece.spec.name, []).append((fragment.index, piece))
        try:
            for path in checkpoint.folder.glob("*.safetensors"):
                with safe_open(path, "pt") as file:
                    self._files |= dict.fromkeys(file.keys(), path)
            self._parts = parts_by_tensor(self._files)
            for fragment, entry in zip(fragments, checkpoint.outer["outer"]["fragments"], strict=True):
                checksum = Checksum()
                for values in self._read(fragment.index, 0, fragment.numel):
                    checksum.add(values.numpy())
                if checksum.digest() != entry["digest"]:
                    raise ValueError(f"fragment {fragment.index} does not match its digest")
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise UserError(
                f"RUN: the outer part of {checkpoint.folder} is damaged ({error}); give another --step or --island"
            ) from error

    def __contains__(self, name: str) -> bool:
        return name in self._pieces

    def _read(self, fragment: int, start: int, stop: int) -> Iterator[torch.Tensor]:
        parts = self._parts[f"anchor.{fragment}"]
        for (first, name), following in zip(parts.items(), [*list(parts)[1:], stop], strict=True):
            end = min(following, stop) - first
            for begin in range(max(start - first, 0), end, AT_ONCE):
                # Reopen for each chunk, or the mapped pages would count toward this process's memory.
                with safe_open(self._files[name], "pt") as file:
                    yield file.get_slice(name)[begin : min(begin + AT_ONCE, end)]

    def read_into(self, name: str, tensor: torch.Tensor) -> None:
        """Fill a whole tensor with the values of the parameter ``name``."""
        for fragment, piece in self._pieces[name]:
            target = (tensor[piece.start : piece.stop] if piece.spec.shape else tensor).view(-1)
            try:
                (self._fill_mean if self._earlier else self._fill)(target, fragment, piece.offset)
            except FileNotFoundError as error:
                raise UserError(
                    f"RUN: the run has pruned a checkpoint or milestone that was being read ({error}); repeat the command"
                ) from error

    def _fill(self, target: torch.Tensor, fragment: int, start: int) -> None:
        offset = 0
        for values in self._read(fragment, start, start + target.numel()):
            target[offset : offset + values.numel()].copy_(values)
            offset += values.numel()

    def _fill_mean(self, target: torch.Tensor, fragment: int, start: int) -> None:
        """Sum in float64, so that the mean is rounded only once. The memory does not depend on the number of milestones."""
        for index, part in enumerate(target.split(AVERAGED_AT_ONCE)):
            total = torch.zeros_like(part, dtype=torch.float64)
            values = torch.empty_like(part, dtype=torch.float32)
            for anchors in (*self._earlier, self):
                anchors._fill(values, fragment, start + index * AVERAGED_AT_ONCE)
                total += values
            part.copy_(total / (len(self._earlier) + 1))
