"""Require that Hugging Face weights train with a config that computes the same function as their own.

Commands use this module, so it imports ``transformers`` only for a model of that package.
"""

import json
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.run import ModelConfig
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.titan.checkpoint.initial_tensors import config_fields


def require_own_config(
    folder: Path, shape: Shape, fields: dict[str, Any], chosen: Collection[str], allowed: Collection[str]
) -> str:
    """Raise UserError if the config.json in ``folder`` describes another function. Return a warning, or "".

    Args:
        fields: The config.json of a model of ``transformers``. Without it, only ``shape`` is compared.
        chosen: The RoPE keys of [model] that the user has set.
        allowed: ``checkpoint.allow_changes``.
    """
    file = folder / hf_config.FILE
    if not (fields and file.is_file()):
        return hf_config.require_same_architecture(shape, folder, chosen, allowed)
    changes = {
        name: hf_config.difference(name, *values) for name, values in _effective_changes(file, fields).items()
    }
    if refused := [name for name in changes if f"model.{name}" not in allowed]:
        raise UserError(
            f"{SETTING}: {file} describes another model: {'; '.join(changes[name] for name in refused)}. "
            f'Set model.hf_config = "{folder}". {hf_config.how_to_allow(refused, allowed)}'
        )
    return f"{SETTING}: {'; '.join(changes.values())}, as checkpoint.allow_changes asks" if changes else ""


def _effective_changes(file: Path, fields: dict[str, Any]) -> dict[str, tuple[Any, Any]]:
    from torchtitan_diloco.titan.hf.building import structure_obstacle
    from torchtitan_diloco.titan.hf.comparison import effective_changes

    kind = config_fields(file.parent).get("model_type", fields["model_type"])  # refuses a damaged file
    own = hf_config.without_code(json.loads(file.read_bytes())) | {"model_type": str(kind)}
    if cause := structure_obstacle(own):
        raise UserError(f"{SETTING}: the model of {file} cannot be trained here, because {cause}")
    return effective_changes(own, fields)


def saved_name(model: ModelConfig) -> Callable[[str], str]:
    """Return ``Adapter.saved_name`` for a model of ``transformers`` that has been built before."""
    from torchtitan_diloco.titan.hf.backend import Adapter, model_config

    return Adapter(
        model_config(hf_config.fields_of(model), as_09=model.hf_behavior == "0.9"), None
    ).saved_name
