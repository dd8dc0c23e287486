"""Record the trainer's model, and compare it with the one in a checkpoint that it resumes or branches from."""

import json
import logging
from collections.abc import Collection
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.resolved import describe_changes
from torchtitan_diloco.config.schema.fields import as_data
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.data.preparing.tokenizer import read_tokenizer_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.resume_rules import how_to_restore, require_same_model
from torchtitan_diloco.outer.registry import OUTER, SHIPPED
from torchtitan_diloco.outer.spec import Identity, identity_differences, identity_in
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint
from torchtitan_diloco.store.commit_marker import Files
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.model.identity import tokenizer_identity
from torchtitan_diloco.titan.trainer_config import IslandTrainerConfig

logger = logging.getLogger(__name__)


def record_model(
    config: IslandTrainerConfig, architecture: Identity, tokenizer: Any, with_files: bool
) -> ModelRecord:
    """Return the record of a trainer's model. Only the rank that saves it needs it ``with_files``. Raises UserError."""
    identity = {
        **architecture,
        **tokenizer_identity(config.hf_assets_path, tokenizer, bool(config.chat_encoding)),
    }
    if config.chat_encoding:
        identity["training.chat_encoding"] = config.chat_encoding
    # The flags of TorchTitan's own entry point may have changed the fragments.
    settings = config.recorded_settings and config.recorded_settings | {
        "semi_sync": as_data(config.semi_sync)
    }
    files = read_tokenizer_files(Path(config.hf_assets_path)) if with_files else {}
    return ModelRecord(identity, json.loads(json.dumps(settings)), files)


def check_resume(now: ModelRecord, folder: Path, files: Files) -> None:
    """Raise UserError if the checkpoint in ``folder`` holds another model."""
    trained = ModelRecord.read(folder, files, "checkpoint.folder")
    if trained is None:
        return
    require_same_model(trained.identity, now.identity, folder)
    if names := sorted({name for name, _ in trained.tokenizer.items() ^ now.tokenizer.items()}):
        logger.warning(
            "model.hf_assets_path: %s changed since %s was saved. Training is not affected; later checkpoints and "
            "their exports have the new files",
            ", ".join(names),
            folder.name,
        )


def check_outer_plugin(config: RunConfig) -> None:
    """Raise UserError if the island would resume the state of one outer optimizer with a plug-in of another name.

    The checkpoint shows only the names of the state tensors, which plug-ins often share. A hub compares the setting itself.
    """
    name = config.semi_sync.outer.name
    if name in SHIPPED[OUTER] or config.transport.traits.uses_hub or config.island.amend:
        return
    record = resumed_record(config)
    saved = record.settings.get("semi_sync", {}).get("outer", {}).get("name", name) if record else name
    if saved != name:
        raise UserError(
            f'{OUTER}: the island\'s checkpoint holds the state of another outer optimizer, "{saved}", and not of '
            f'"{name}"; set {OUTER} back, or set island.amend = true if the plug-in was only renamed'
        )


def check_branch(now: Identity, point: BranchPoint, chosen: Collection[str], allowed: Collection[str]) -> str:
    """Raise UserError if the branch's model differs from its origin's by accident. Return a warning, or "".

    Args:
        chosen: The RoPE keys of [model] that the user has set.
        allowed: ``checkpoint.allow_changes``.
    """
    if unknown := [name for name in allowed if name not in now]:
        raise UserError(
            f'checkpoint.allow_changes: "{unknown[0]}" is not part of this model\'s identity; choose from '
            f"{', '.join(now)}"
        )
    folder = point.stored.folder
    record = ModelRecord.read(folder, point.stored.files, SETTING, tokenizer=False)
    trained = record.identity if record else identity_in(point.hub_settings)
    names = identity_differences(trained, now)
    intended = {*allowed, *(f"model.{key}" for key in chosen)}
    if "model.n_layers" in names and now["model.n_layers"] < trained["model.n_layers"]:
        intended.add("model.n_layers")  # the first layers of a model can be loaded
    if now.get("model.expert_bias") is False:  # never the default
        intended.add("model.expert_bias")
    if refused := [name for name in names if name not in intended]:
        raise UserError(
            f"{SETTING}: {folder} holds another model: {describe_changes(refused, trained, now)}. "
            f"{how_to_restore(refused, folder)}; if the change is intended, set checkpoint.allow_changes = "
            f"{json.dumps([*allowed, *refused])}"
        )
    return f"the branch changes the model: {describe_changes(names, trained, now)}" if names else ""
