"""Build the installed ``transformers``' own classes from the content of a config.json. No other code is run."""

import json
from collections.abc import Callable
from copy import deepcopy
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from transformers import AutoConfig, AutoModelForCausalLM

Fields = dict[str, Any]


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


def brief(error: Exception) -> str:
    """Return an error of ``transformers`` on one short line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
