"""The config.json of a model that TorchTitan's backend for ``transformers`` builds, kept in ``model.hf_fields``.

Only a refusal imports ``transformers``, so the hub and the planner need neither that package nor the model's folder.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.config.schema.shape import Shape, custom_keys
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS
from torchtitan_diloco.titan.utils import hf_obstacle

_SIZES = {
    "dim": "hidden_size",
    "n_layers": "num_hidden_layers",
    "vocab_size": "vocab_size",
    "n_heads": "num_attention_heads",
    "ffn_dim": "intermediate_size",
    "max_seq_len": "max_position_embeddings",
}
_REFUSED = {
    "auto_map": "names code in the model's folder, which is never run; if transformers has this model, remove that field",
    "text_config": "describes a multimodal model; save its language model alone with transformers, and give that folder",
    "quantization_config": "describes quantized weights; use the model's unquantized release",
}
_DROPPED = re.compile("attn_implementation|experts_implementation|^_name_or_path$|^_commit_hash$")
"""An implementation may name code to download. The other two fields say where the model was saved."""
_UNSUPPORTED = (
    "model.converters",
    "model.expert_bias",
    "training.disable_cuda_graphs",
    "parallelism.spmd_backend",
    "parallelism.expert_parallel_comm_backend",
    *(f"parallelism.{name}_parallel_degree" for name in ("tensor", "pipeline", "context", "expert")),
)
"""The keys that must keep their defaults."""
_NOT_IN_IDENTITY = (
    "architectures", "transformers_version", "dtype", "torch_dtype", "use_cache", "cache_implementation", "initializer_range",
    "bos_token_id", "eos_token_id", "max_position_embeddings", "num_hidden_layers", "vocab_size",
)  # fmt: skip
"""Fields that change no output, or that the model's shape has."""


def settings(document: dict[str, Any]) -> dict[str, Any]:
    """Return the settings, by dotted key, for the content of a config.json. Raises ValueError with the reason."""
    fields = without_code(document)
    _require_usable(fields)
    return {
        "model.name": TRANSFORMERS,
        "model.flavor": fields["model_type"],
        "model.hf_fields": json.dumps(fields, sort_keys=True),
        "training.disable_cuda_graphs": True,  # the masks are built on the host in each forward pass
    }


def without_code(document: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a config.json without the `_DROPPED` fields."""
    return {name: value for name, value in document.items() if not _DROPPED.search(name)}


def fields_of(model: ModelConfig) -> dict[str, Any]:
    """Return the config.json of the model that trains, with the layers and the vocabulary that [model] sets."""
    fields: dict[str, Any] = json.loads(model.hf_fields)
    if model.n_layers:
        fields = with_layers(fields, list(range(model.n_layers)))
    return fields | ({"vocab_size": model.vocab_size} if model.vocab_size else {})


def with_layers(fields: dict[str, Any], layers: list[int]) -> dict[str, Any]:
    """Return the fields of a model that has only these layers."""
    kept = {name: [values[i] for i in layers] for name, values in per_layer(fields).items()}
    return fields | kept | {"num_hidden_layers": len(layers)}


def per_layer(fields: dict[str, Any]) -> dict[str, list[Any]]:
    """Return the fields that have one value for each layer, such as the type of its attention."""
    count = fields["num_hidden_layers"]
    return {
        name: value
        for name, value in fields.items()
        if "layer" in name and isinstance(value, list) and len(value) == count
    }


def shape(fields: dict[str, Any]) -> Shape:
    """Return the sizes. They do not describe the model completely, so the shape has no name."""
    sizes = {key: fields[name] for key, name in _SIZES.items()}
    return Shape(
        **sizes,
        n_kv_heads=fields.get("num_key_value_heads") or sizes["n_heads"],
        head_dim=fields.get("head_dim") or sizes["dim"] // sizes["n_heads"],
        tie_embeddings=fields.get("tie_word_embeddings", True),  # transformers 4 saves only a false one
    )


def identity(fields: dict[str, Any]) -> dict[str, Any]:
    """Return what islands and checkpoints compare. With their names, an added or removed field is a difference too."""
    found = {name: value for name, value in fields.items() if name not in _NOT_IN_IDENTITY}
    return found | {"fields": sorted(found)}


def broken_settings(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each setting that such a model does not support."""
    model = config.model
    if model.name != TRANSFORMERS:
        if model.hf_fields:
            yield (
                ("model.name", "model.hf_fields"),
                "conflicts with the model of model.hf_config; remove one of them",
            )
        return
    try:
        fields = json.loads(model.hf_fields)
        _require_usable(fields)
    except ValueError as error:
        yield (
            ("model.hf_fields", "model.name"),
            f"is not a usable config.json ({error}); set model.hf_config instead",
        )
        return
    refused = f'is not supported for "{fields["model_type"]}", a model of transformers'
    values = {key: get(RunConfig(), key) for key in _UNSUPPORTED} | {"model.flavor": fields["model_type"]}
    for key, value in values.items():
        if get(config, key) != value:
            yield (key, "model.name"), f"{refused}; set it to {json.dumps(value)}"
    for key in custom_keys(model):
        yield (f"model.{key}", "model.name"), f"{refused}; change its config.json instead"
    if model.n_layers > (most := fields["num_hidden_layers"]):
        yield (
            ("model.n_layers", "model.name"),
            f"this model has {most} layers; set it to at most that, or to 0",
        )


def _require_usable(fields: Any) -> None:
    if not (isinstance(fields, dict) and isinstance(fields.get("model_type"), str)):
        raise ValueError("it has no model_type")
    for name, reason in _REFUSED.items():
        if fields.get(name):
            raise ValueError(f"its field {name} {reason}")
    optional = (name for name in ("num_key_value_heads", "head_dim") if fields.get(name) is not None)
    for name in (*_SIZES.values(), *optional):
        if type(fields.get(name)) is not int or fields[name] < 1:
            # A model of another kind lacks the field, or has one for each layer. Correcting it would not help.
            cause = hf_obstacle(fields) if isinstance(fields.get(name), list | None) else ""
            cause = cause or f"it has no positive integer {name}; correct or add that field"
            raise ValueError(f'"{fields["model_type"]}" cannot be trained here, because {cause}')
