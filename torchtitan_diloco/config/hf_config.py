"""Read, write and compare the ``config.json`` of a Hugging Face model.

If TorchTitan's backend for ``transformers`` builds the model, ``model.hf_fields`` keeps the file's content. Only the
rejection of a model imports ``transformers``, so the hub and the planner need neither that package nor the model's folder.
"""

import json
import math
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS
from torchtitan_diloco.config.shape import SHAPE_KEYS, Shape, custom_keys
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.utils import hf_obstacle

FILE = "config.json"
MAX_BYTES = 1 << 20
KEYS = ("name", "n_layers", "vocab_size", *SHAPE_KEYS)
"""Keys of [model] that a config.json determines."""

ROPE_KEYS = ("rope_theta", "rope_scaling")
"""Keys of [model], and fields of a config.json, that may differ from the loaded weights', as in context extension."""

_FIELDS = {
    "dim": "hidden_size",
    "n_layers": "num_hidden_layers",
    "vocab_size": "vocab_size",
    "n_heads": "num_attention_heads",
    "n_kv_heads": "num_key_value_heads",
    "head_dim": "head_dim",
    "ffn_dim": "intermediate_size",
    "rope_theta": "rope_theta",
    "norm_eps": "rms_norm_eps",
    "max_seq_len": "max_position_embeddings",
    "tie_embeddings": "tie_word_embeddings",
}
_FAMILIES = {"llama": "llama3", "qwen3": "qwen3"}
_CLASSES = {"llama": "LlamaForCausalLM", "qwen3": "Qwen3ForCausalLM", "qwen3_moe": "Qwen3MoeForCausalLM"}
_BY_FLAVOR = {"qwen3_moe": "qwen3", "deepseek_v3": "deepseek_v3", "gpt_oss": "gpt_oss"}
"""The ``model.name`` of other types that TorchTitan has."""
_FIXED = {"hidden_act": "silu", "attention_bias": False, "mlp_bias": False, "use_sliding_window": False}
"""Options that TorchTitan's Llama and Qwen do not have."""
LLAMA3_ROPE = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192}

_SIZES = {key: _FIELDS[key] for key in ("dim", "n_layers", "vocab_size", "n_heads", "ffn_dim", "max_seq_len")}
"""The sizes that a model of ``transformers`` must state."""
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
"""The keys that must keep their defaults with a model of ``transformers``."""
_NOT_IN_IDENTITY = (
    "architectures", "transformers_version", "dtype", "torch_dtype", "use_cache", "cache_implementation", "initializer_range",
    "bos_token_id", "eos_token_id", "max_position_embeddings", "num_hidden_layers", "vocab_size",
)  # fmt: skip
"""Fields that change no output, or that the model's shape has."""


def describe(shape: Shape) -> dict[str, Any]:
    """Return the config.json of ``shape``. It is complete only if the shape has a name."""
    values = asdict(shape)
    fields = {field: values[key] for key, field in _FIELDS.items() if values[key] or values[key] is False}
    if not shape.name:
        return fields
    kind = next(kind for kind, name in _FAMILIES.items() if name == shape.name)
    if shape.experts:
        kind += "_moe"
        fields["moe_intermediate_size"] = fields.pop("intermediate_size")
        fields |= {"num_experts": shape.experts, "num_experts_per_tok": shape.top_k, "norm_topk_prob": True}
    scaling = {"rope_type": "llama3", "factor": shape.rope_scaling, **LLAMA3_ROPE}
    fields["rope_scaling"] = None if shape.rope_scaling == 1 else scaling
    return {"architectures": [_CLASSES[kind]], "model_type": kind, **fields, **_FIXED}


def read(file: Path) -> dict[str, Any]:
    """Read a config.json of transformers 4 or 5 into the form of `describe`. Raises UserError."""
    try:
        if file.stat().st_size > MAX_BYTES:
            raise ValueError(f"larger than {MAX_BYTES} bytes")
        document = json.loads(file.read_bytes())
        if not isinstance(document, dict):
            raise ValueError("not a JSON object")
        return _normalized({field: value for field, value in document.items() if value is not None})
    except OSError as error:
        raise UserError(f"{file} cannot be read ({error.strerror}); copy the model's {FILE} there") from error
    except (ValueError, TypeError, RecursionError) as error:
        raise UserError(f"{file} is not a valid {FILE} ({error}); download it again") from error


def _normalized(fields: dict[str, Any]) -> dict[str, Any]:
    """Unify the spellings of RoPE, and fill in the defaults of transformers."""
    rope = dict(fields.pop("rope_parameters", None) or fields.get("rope_scaling", {}))
    if "rope_theta" in rope:
        fields["rope_theta"] = rope.pop("rope_theta")
    rope.setdefault("rope_type", rope.pop("type", "default"))
    fields["rope_scaling"] = None if rope == {"rope_type": "default"} else rope
    if "num_local_experts" in fields:
        fields.setdefault("num_experts", fields["num_local_experts"])
    if fields.get("model_type") not in _CLASSES:
        return fields
    defaults = {"rope_theta": 10000.0, "rms_norm_eps": 1e-6, "tie_word_embeddings": False}
    if heads := fields.get("num_attention_heads"):
        defaults["num_key_value_heads"] = heads
        defaults["head_dim"] = (
            128 if fields["model_type"] == "qwen3" else fields.get("hidden_size", 0) // heads
        )
    return defaults | fields


def differences(shape: Shape, fields: dict[str, Any]) -> dict[str, str]:
    """Describe each of the ``fields`` of a config.json that would make the model compute something else."""
    return {
        field: difference(field, fields[field], value)
        for field, value in (describe(shape) | {"is_causal": True}).items()
        if field not in ("architectures", "max_position_embeddings") and fields.get(field, value) != value
    }


def difference(field: str, in_file: Any, in_model: Any) -> str:
    return f"{field} is {json.dumps(in_file)} in the file and {json.dumps(in_model)} in the model"


def model_settings(path: Path) -> dict[str, Any]:
    """Return the settings, by dotted key, for a config.json or its folder. Raises UserError.

    TorchTitan builds the model if it can compute the same function, and ``transformers`` otherwise.
    """
    file = path if path.suffix == ".json" else path / FILE
    fields = read(file)
    kind = str(fields.get("model_type"))
    if kind in _BY_FLAVOR:
        raise UserError(
            f'{file} describes a mixture of experts, "{kind}", which TorchTitan builds only from a flavor; set '
            f'model.name = "{_BY_FLAVOR[kind]}" and a model.flavor in a file of your own'
        )
    document = json.loads(file.read_bytes())
    if kind in _FAMILIES:
        shape = _native_shape(file, fields)
        if not differences(shape, fields):
            return {f"model.{key}": getattr(shape, key) for key in ("name", *_FIELDS, "rope_scaling")}
        # These two families have other defaults than `shape` assumes.
        document |= {name: fields[name] for name in ("head_dim", "tie_word_embeddings")}
    try:
        return transformers_settings(document)
    except ValueError as error:
        raise UserError(f"{file} cannot be used: {error}") from error


def shape_in(settings: dict[str, Any]) -> Shape:
    """Return the shape in a result of `model_settings`."""
    if text := settings.get("model.hf_fields"):
        return transformers_shape(json.loads(text))
    return Shape(**{key.removeprefix("model."): value for key, value in settings.items()})


def _native_shape(file: Path, fields: dict[str, Any]) -> Shape:
    """Return the shape of TorchTitan's that is closest to the ``fields`` of a Llama or Qwen3. Raises UserError."""
    scaling = fields["rope_scaling"] if fields["model_type"] == "llama" else None
    fields = fields | {"rope_scaling.factor": (scaling or {}).get("factor", 1.0)}
    values: dict[str, Any] = {"name": _FAMILIES[fields["model_type"]]}
    for key, field in (_FIELDS | {"rope_scaling": "rope_scaling.factor"}).items():
        kind = Shape.__annotations__[key]
        value = fields.get(field, "missing")
        if kind is float and type(value) is int:
            value = float(value)
        if type(value) is not kind or not (kind is bool or 0 < value < math.inf):
            wanted = "true or false" if kind is bool else f"a positive {kind.__name__}"
            raise UserError(f"{file}: {field} is {value}, but must be {wanted}")
        values[key] = value
    return Shape(**values)


def require_same_architecture(
    shape: Shape, folder: Path, chosen: Collection[str] = (), allowed: Collection[str] = ()
) -> str:
    """Raise UserError if the weights in ``folder`` are declared for another architecture. Return a warning, or "".

    ``chosen`` lists the `ROPE_KEYS` that the user has set, and ``allowed`` is ``checkpoint.allow_changes``.
    """
    key = "checkpoint.initial_load_path"
    file = folder / FILE
    if not file.is_file():
        return f"{key}: {folder} has no {FILE}, so only the tensor shapes are checked"
    try:
        fields = read(file)
    except UserError as error:
        raise UserError(f"{key}: {error}") from error
    found = differences(shape, fields)
    layers = fields.get("num_hidden_layers")
    warnings = [f"{found.pop(name)}, as model.{name} asks" for name in chosen if name in found]
    listed = [name for name in ROPE_KEYS if name in found and f"model.{name}" in allowed]
    warnings += [f"{found.pop(name)}, as checkpoint.allow_changes asks" for name in listed]
    if list(found) == ["num_hidden_layers"] and isinstance(layers, int) and layers > shape.n_layers:
        warnings.append(f"only the first {shape.n_layers} of {layers} layers are loaded")
    elif found:
        remedy = (
            _remedy(folder, found, allowed) if fields.get("model_type") in _FAMILIES else "Change [model]"
        )
        raise UserError(f"{key}: {file} describes another model: {'; '.join(found.values())}. {remedy}")
    return f"{key}: {'; '.join(warnings)}" if warnings else ""


def chosen_rope(model: ModelConfig) -> list[str]:
    """Return the RoPE keys of [model] that the user has set. A value that ``model.hf_config`` supplies is no choice."""
    supplied: dict[str, Any] = {}
    if model.hf_config and model.hf_behavior != "0.9":
        with suppress(UserError):  # a saved configuration does not need the file
            supplied = model_settings(Path(model.hf_config))
    return [key for key in ROPE_KEYS if getattr(model, key) not in (0, supplied.get(f"model.{key}"))]


def how_to_allow(fields: Collection[str], allowed: Collection[str]) -> str:
    """Return the advice for a user who changes these fields of the weights' config.json on purpose."""
    names = [*allowed, *(f"model.{field}" for field in fields)]
    return f"For a change on purpose, such as a longer context, set checkpoint.allow_changes = {json.dumps(names)}"


def _remedy(folder: Path, fields: Collection[str], allowed: Collection[str]) -> str:
    remedy = f'Set model.hf_config = "{folder}"'
    if keys := [f"model.{key}" for key, field in _FIELDS.items() if field in fields and key not in ROPE_KEYS]:
        remedy += f" and do not override {', '.join(keys)}"
    if keys := [key for key in ROPE_KEYS if key in fields]:
        remedy += f". {how_to_allow(keys, allowed)}"
    return remedy


def transformers_settings(document: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with which ``transformers`` builds a config.json, by dotted key. Raises ValueError."""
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


def transformers_shape(fields: dict[str, Any]) -> Shape:
    """Return the sizes of a model of ``transformers``. They do not describe it completely, so the shape has no name."""
    sizes = {key: fields[name] for key, name in _SIZES.items()}
    return Shape(
        **sizes,
        n_kv_heads=fields.get("num_key_value_heads") or sizes["n_heads"],
        head_dim=fields.get("head_dim") or sizes["dim"] // sizes["n_heads"],
        tie_embeddings=fields.get("tie_word_embeddings", True),  # transformers 4 saves only a false one
    )


def transformers_identity(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that islands and checkpoints compare, and their names, so that an added one differs too."""
    found = {name: value for name, value in fields.items() if name not in _NOT_IN_IDENTITY}
    return found | {"fields": sorted(found)}


def broken_transformers_settings(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each setting that a model of ``transformers`` does not support."""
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
    most = fields["num_hidden_layers"]
    if model.n_layers > most:
        yield (
            ("model.n_layers", "model.name"),
            f"this model has {most} layers; set it to at most that, or to 0",
        )


def _require_usable(fields: object) -> None:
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
