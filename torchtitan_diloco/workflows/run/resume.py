"""Decide whether to resume, move aside or reject a previous run in the run folder."""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from torchtitan_diloco.config.defaults import KEPT_KEYS, KEYS
from torchtitan_diloco.config.dump import shown
from torchtitan_diloco.config.load import agreement, load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.history.amendments import differences
from torchtitan_diloco.store.folder import RunPaths, island_name
from torchtitan_diloco.workflows.run.folder import DataIdentity, PreviousRun, RunFolder


class Plan(Enum):
    NEW = auto()
    CONTINUE = auto()
    ASIDE = auto()
    REPLACE = auto()
    """Overwrite a run that never trained, so that failed attempts do not accumulate folders."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The chosen action and a reason to show the user."""

    plan: Plan
    why: str = ""
    earlier: PreviousRun | None = None


def decide(folder: RunFolder, config: RunConfig, *, fresh: bool, unstored: Collection[str] = ()) -> Decision:
    """Compare the folder's contents with the requested run, without modifying anything.

    Args:
        unstored: The keys that have this release's defaults, because no checkpoint or hub has the run's.

    Raises:
        UserError: The previous run is unfinished or is being extended, and its settings are incompatible. Or it would be
            moved aside, but holds the initial checkpoint.
    """
    if folder.is_empty():
        return Decision(Plan.NEW)
    if fresh:
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{folder.path} holds an earlier run and --fresh is given")
    earlier = folder.earlier()
    if earlier is None:
        raise UserError(
            f"{folder.path} (job.dump_folder/job.name) is not empty and holds no run; "
            "give another job.name, or --fresh to move it aside"
        )
    if not earlier.begun:
        return Decision(
            Plan.REPLACE, f"{folder.path} holds a run that ended before its first inner step", earlier
        )
    unverified = f"; {RunPaths.launch_record} cannot be read, so its training data cannot be verified"
    lost = "" if earlier.data else unverified
    try:
        before = load_config(earlier.config_file, needs_plugins=False).config
    except UserError:  # corrupt file; the islands still compare their shared settings
        before, lost = config, f"{lost}; {RunPaths.config} cannot be read, so the current settings apply"
    # Judge completion by the previous island count.
    islands, now = before.semi_sync.num_islands, config.semi_sync.num_islands
    unfinished = earlier.unfinished(islands)
    requested = any(has_pending_request(folder.path / island_name(i)) for i in range(islands))
    goes_back = config.checkpoint.load_step >= 0 or requested
    spent, tokens = earlier.budget or before.training.tokens, config.training.tokens
    if spent and (cooldown := config.training.cooldown_tokens) and before.training.cooldown_tokens:
        tokens = Count(spent + cooldown - before.training.cooldown_tokens)
    goes_on = (
        (tokens or 0) > (spent or 0) if tokens or spent else config.training.steps > before.training.steps
    )
    end = f"{spent:,} tokens" if spent else f"step {before.training.steps}"
    if not (unfinished or goes_on or goes_back):
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{folder.path} holds a run that is done at {end}", earlier)
    holds = f"{folder.path} holds {'an unfinished' if unfinished else 'a finished'} run"
    if any(get(before, key) != get(config, key) for key in KEYS.intersection(KEPT_KEYS, unstored)):
        _require_outside(folder, config)
        return Decision(Plan.ASIDE, f"{holds} with other defaults, which has saved nothing", earlier)
    _require_agreement(
        before, config, holds, earlier.amended | {"transport.streams", "semi_sync.num_islands"}
    )
    if unfinished:
        which = ", ".join(map(str, unfinished))
        why = f"continuing the unfinished run in {folder.path} (not done: island {which})"
    elif goes_back:
        why = f"continuing the finished run in {folder.path}, as {'a rollback' if requested else 'checkpoint.load_step'} asks"
    else:
        target = f"{tokens:,} tokens" if tokens else config.training.steps
        why = f"continuing the run in {folder.path} from {end} to {target}"
    if now != islands:
        why += f" with {now} islands instead of {islands}"
    return Decision(Plan.CONTINUE, why + lost, earlier)


def require_same_data(earlier: PreviousRun, data: DataIdentity) -> None:
    """Raise UserError where a run would continue on another corpus than it began with."""
    if earlier.data is not None and earlier.data.manifests != data.manifests:
        raise UserError(
            f"data.sources: the run in {earlier.config_file.parent} was trained on other sequences (manifest digests "
            f"{_short(earlier.data.manifests)}, now {_short(data.manifests)}); restore that corpus, give --fresh to "
            "move the run aside, or another --job.name (docs/guides/data.md#change-the-data-of-a-run)"
        )


def _require_outside(folder: RunFolder, config: RunConfig) -> None:
    """Raise UserError if moving the folder aside would take the initial checkpoint with it."""
    path = config.checkpoint.initial_load_path
    if config.checkpoint.enable and path and Path(path).resolve().is_relative_to(folder.path.resolve()):
        raise UserError(
            f"checkpoint.initial_load_path: {path} is in this run's own folder, which would be moved aside; give the "
            "branch another job.name"
        )


def _short(digests: list[str]) -> str:
    return ", ".join(digest[:10] for digest in digests) or "none"


def _require_agreement(before: RunConfig, now: RunConfig, holds: str, but: Collection[str]) -> None:
    """Raise UserError if shared settings have changed, except those in ``but``."""
    old, new = agreement(before), agreement(now)
    differing = differences(old, new, but)
    # The step count may grow, because all islands restart with the new value.
    if now.training.steps > before.training.steps:
        differing.remove("training.steps")
    if now.training.tokens and not before.training.tokens:
        differing.remove("training.tokens")
    if now.data.assignment == "elastic" and "data.assignment" in differing:
        differing.remove("data.assignment")
    if differing:
        changes = "; ".join(f"{key} was {shown(old.get(key))}, is {shown(new.get(key))}" for key in differing)
        raise UserError(
            f"{holds} with other settings ({changes}); set them back, "
            "give --fresh to move it aside, or another --job.name. To continue its model with the new settings, "
            "make a branch (docs/guides/long-runs.md#anneal-in-a-branch)"
        )
