"""Find what in a model's structure keeps the backend from training it. The model is built on the meta device."""

from typing import Any

import torch
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING

from torchtitan_diloco.titan.hf.building import Fields, brief, causal_lm
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import installed

_PARTS = (
    ("model.embed_tokens",),
    ("model.layers",),
    ("model.norm", "model.final_layernorm"),
    ("model.rotary_emb",),
    ("lm_head",),
)
"""The modules that TorchTitan's backend shards and runs, each with the paths at which it looks."""
OTHER_MODEL = "choose a dense decoder such as Gemma 3, OLMo 2, Mistral, Qwen2 or SmolLM3"


def obstacle(fields: Fields) -> str:
    """Return the cause and its remedy, or "" if the model is a dense decoder with the modules of a Llama."""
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
        return f"transformers itself cannot build it ({brief(error)}); correct its config.json"
    cause = _other_kind(model) or _other_layout(model)
    return cause and f"{cause}; {OTHER_MODEL}"


def _other_kind(model: Any) -> str:
    if {"vision_config", "audio_config"} & model.config.sub_configs.keys():
        return "it is a multimodal model"
    for path, module in model.named_modules():
        is_in_layer = any(
            part.isdigit() for part in path.split(".")
        )  # a dense model may have the attribute too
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
