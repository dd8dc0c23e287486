"""Build the installed ``transformers``' own classes from a config.json, and check that the backend can train them.

No other code is run.
"""

import json
from collections.abc import Callable
from copy import deepcopy
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig, AutoModelForCausalLM

from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import installed

Fields = dict[str, Any]

_PARTS = (
    ("model.embed_tokens",),
    ("model.layers",),
    ("model.norm", "model.final_layernorm"),
    ("model.rotary_emb",),
    ("lm_head",),
)
"""The modules that TorchTitan's backend shards and runs, each with the paths at which it looks."""
OTHER_MODEL = "choose a dense decoder such as Gemma 3, OLMo 2, Mistral, Qwen2 or SmolLM3"


def loaded_config(fields: Fields) -> Any:
    """Return the config that ``transformers`` would load from a file, for which it may choose another model type."""
    return deepcopy(_loaded(json.dumps(fields)))


@cache
def _loaded(text: str) -> Any:
    with TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(text)
        config = AutoConfig.from_pretrained(folder, trust_remote_code=False, local_files_only=True)
    config.name_or_path = ""
    return config


def causal_lm(fields: Fields, attention: str, as_09: bool = False) -> Any:
    """Build the model for training. ``as_09`` is ``model.hf_behavior = "0.9"``."""
    if as_09:
        config = AutoConfig.for_model(**deepcopy(fields))
    else:
        config = loaded_config(fields)
        # The embedding of this id would get no gradient, although the run's tokenizer may use it for text or as EOS.
        # Real padding needs no such rule, since it comes after the last label of its sequence.
        vars(config)["pad_token_id"] = None
    config.use_cache = False
    return AutoModelForCausalLM.from_config(
        config, attn_implementation=attention, dtype=torch.get_default_dtype(), trust_remote_code=False
    )


def constructed_values(build: Callable[[], torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Return the tensors to which a model's constructors give values, by name. The matrices are never allocated."""
    with torch.random.fork_rng(devices=[]), torch.device("cpu"), _EmptyOnMeta():
        model = build()
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    return {name: tensor for name, tensor in tensors.items() if not tensor.is_meta}


class _EmptyOnMeta(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        placement = {"device": "meta"} if func is torch.empty else {}
        return func(*args, **(kwargs or {}) | placement)


def brief_error(error: Exception) -> str:
    """Return an error of ``transformers`` on one short line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"


def structure_obstacle(fields: Fields) -> str:
    """Return what in the model's structure keeps the backend from training it, with the remedy.

    The result is "" for a dense decoder with the modules of a Llama. The model is built on the meta device.
    """
    kind = fields["model_type"]
    if kind not in CONFIG_MAPPING or CONFIG_MAPPING[kind] not in MODEL_FOR_CAUSAL_LM_MAPPING:
        return (
            f"transformers {installed('transformers')} has no causal language model of that type; correct its "
            f"model_type, or {OTHER_MODEL}"
        )
    try:
        with torch.device("meta"):
            model = causal_lm(fields, "eager")
    except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
        return f"transformers itself cannot build it ({brief_error(error)}); correct its config.json"
    cause = _other_kind(model) or _other_layout(model)
    return cause and f"{cause}; {OTHER_MODEL}"


def _other_kind(model: Any) -> str:
    if {"vision_config", "audio_config"} & model.config.sub_configs.keys():
        return "it is a multimodal model"
    for path, module in model.named_modules():
        # A dense model may have the attribute too, outside its layers.
        is_in_layer = any(part.isdigit() for part in path.split("."))
        if is_in_layer and (path.endswith("experts") or getattr(module, "num_experts", 0)):
            return f"it is a mixture of experts ({path}), whose load the backend would not balance"
    if any(isinstance(module, torch.nn.Conv1d) for module in model.modules()):
        return "it has recurrent or convolutional layers, which do not keep the documents of a packed sequence apart"
    return ""


def _other_layout(model: Any) -> str:
    modules = dict(model.named_modules())
    if missing := [paths[0] for paths in _PARTS if not modules.keys() & paths]:
        return f"it is not laid out like Llama: TorchTitan's backend needs the modules {', '.join(missing)}"
    inside = tuple(f"{path}." for paths in _PARTS for path in paths)
    if others := [name for name in model.state_dict() if not name.startswith(inside)]:
        return (
            f"it is not laid out like Llama: TorchTitan's backend has no place for {first_names(others, 2)}"
        )
    return ""
