"""Find the settings and the defaults that a run began with, in what it has stored on this machine.

They are kept with the model: in each checkpoint's record, and in the hub's state. A site that has neither gets the
defaults when it joins.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.config.folders import hub_folder, island_folder, run_folder
from torchtitan_diloco.config.origin_data import origin_defaults
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.fields import put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.commit_marker import complete_checkpoints
from torchtitan_diloco.store.folder import RunPaths, StepPaths, island_name, island_of
from torchtitan_diloco.store.hub_state import stored_terms
from torchtitan_diloco.store.migrations.settings import defaults_of, resolved_choices, with_later_keys
from torchtitan_diloco.store.model_record import ModelRecord

_OF_WEIGHTS = ("model.flavor_version", "data.held_out_from", "data.sources.bos")
"""The defaults that say what the weights were trained as. A run that loads only weights inherits these."""
_OF_TRAINING = (
    *("model.", "training.", "optimizer.", "lr_scheduler.", "loss.", "quantize.", "data."),
    "semi_sync.sync_every",
)
"""A branch goes on with its origin's optimizer, data position and links, so it inherits these defaults."""

_UNREADABLE = (OSError, ValueError, KeyError, TypeError, AttributeError, UserError)
"""The job reports damage when it loads the folder."""

Values = dict[str, Any]


def trained_config(record: ModelRecord, folder: Path, given: RunConfig | None = None) -> RunConfig:
    """Return the configuration of the recorded model in ``folder``. The data and its validation may be ``given``."""
    if not record.settings:
        return given or RunConfig()
    trained = msgspec.convert(record.settings, RunConfig)
    trained.model.hf_assets_path = str(StepPaths(folder).tokenizer)
    for key, value in resolved_choices(record.settings).items():
        put(trained, key, value)
    if given is None:
        return trained
    config = replace(deepcopy(given), model=trained.model, semi_sync=trained.semi_sync)
    config.job.base = trained.job.base
    config.parallelism.expert_parallel_comm_backend = trained.parallelism.expert_parallel_comm_backend
    return config


def resumed_record(config: RunConfig) -> ModelRecord | None:
    """Return the record of the island's newest checkpoint, without the tokenizer. None means that it has no checkpoint.

    The record of a checkpoint of an earlier release is empty.
    """
    found = resumed_checkpoint(config)
    return found[1] if found else None


def resumed_checkpoint(config: RunConfig) -> tuple[Path, ModelRecord] | None:
    """Like `resumed_record`, with the checkpoint's folder."""
    if not config.checkpoint.enable:
        return None
    for path, marker in complete_checkpoints(island_folder(config) / config.checkpoint.folder):
        try:
            record = ModelRecord.read(path, marker.files, "checkpoint.folder", tokenizer=False)
        except UserError:  # the island will report this checkpoint, and resume from an earlier one
            continue
        return path, record or ModelRecord({})
    return None


def own_defaults(islands: Sequence[RunConfig]) -> RunDefaults | None:
    """Return the defaults of the run of these islands, whose paths are expanded. None if nothing here has them."""
    for config in islands:
        if values := at_site(config, island_folder(config)) or _at_hub(config):
            return RunDefaults(values, DefaultsSource.RUN)
    return None


def inherited_defaults(islands: Sequence[RunConfig]) -> RunDefaults | None:
    """Like `own_defaults`, for those that a new run takes from the run that it replays or branches from."""
    for config in islands:
        if values := _of_replayed_run(config) or _of_origin(config):
            return RunDefaults(values, DefaultsSource.ORIGIN)
    return None


def at_site(config: RunConfig, folder: Path) -> Values:
    """Return the defaults in the newest checkpoint of an island's ``folder``, or else in those of the islands beside it."""
    for island in _island_folders(folder):
        with suppress(*_UNREADABLE):
            for checkpoint, _ in complete_checkpoints(island / config.checkpoint.folder):
                if values := _in_folder(config, checkpoint):
                    return values
    return {}


def _island_folders(own: Path) -> Iterator[Path]:
    yield own
    with suppress(*_UNREADABLE):
        if island_of(own) is not None:
            yield from (other for other in RunPaths(own.parent).island_folders().values() if other != own)


def _in_folder(config: RunConfig, folder: Path) -> Values:
    """Return the defaults in a checkpoint or a milestone; none if it comes from no run, as a Hugging Face model."""
    with suppress(*_UNREADABLE):
        record = ModelRecord.read(folder, {}, "checkpoint.folder", tokenizer=False)
        has_outer = StepPaths(folder).description.exists()
        if record or has_outer or StepPaths(folder).commit_marker.exists():
            outer = json.loads(StepPaths(folder).description.read_bytes()) if has_outer else {}
            return defaults_of(
                record.settings if record else {}, {}, outer=outer, has_hub=config.hub_holds_model
            )
    return {}


def _at_hub(config: RunConfig) -> Values:
    if not config.transport.traits.uses_hub:
        return {}
    spec = stored_terms(hub_folder(config))
    # A folder that the file names may hold another run's state.
    is_own = not config.hub.dir or spec.get("run_id") in (config.job.name, _launched_id(config))
    return dict(spec.get("defaults", {})) if is_own else {}


def _launched_id(config: RunConfig) -> str | None:
    with suppress(*_UNREADABLE):
        return str(json.loads(RunPaths(run_folder(config)).launch_record.read_bytes())["run_id"])
    return None


def _of_replayed_run(config: RunConfig) -> Values:
    if not config.semi_sync.decoupled.replay:
        return {}
    run = Path(config.semi_sync.decoupled.replay)
    values = at_site(config, run / island_name(0)) or stored_terms(RunPaths(run).hub).get("defaults", {})
    return with_later_keys(values)


def _of_origin(config: RunConfig) -> Values:
    if not config.checkpoint.initial_load_path:
        return {}
    folder = Path(config.checkpoint.initial_load_path)
    values = _in_folder(config, folder)
    for key in ("training.chat_encoding", "data.mixing"):  # a branch may take the better ones
        values.pop(key, None)
    prefixes = _OF_WEIGHTS if config.checkpoint.initial_load_model_only else _OF_TRAINING
    inherited = {key: value for key, value in values.items() if key.startswith(prefixes)}
    if inherited:
        with suppress(*_UNREADABLE):
            inherited |= origin_defaults(config, BranchPoint.read(folder))
    return inherited
