"""Derive a model's identity from TorchTitan's config of it and from its tokenizer."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, is_dataclass
from pathlib import Path
from typing import Any

from torchtitan.models.common.moe import MoE

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.tokenizer import tokenizer_digest, training_folder
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.loaders.tokenizer import SETTING, Tokenizer
from torchtitan_diloco.titan.model.shape import fields_of, shape_of

_DETAILS = frozenset((
    "eps", "theta", "scaling", "scaling_factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings",
    "rope_factor", "beta_fast", "beta_slow", "original_seq_len", "truncate", "mscale", "sliding_window_size",
    "swiglu_limit", "top_k", "score_func", "route_norm", "route_scale", "num_expert_groups", "num_limited_groups",
))  # fmt: skip
"""Fields of TorchTitan's configs that change the outputs, but neither a tensor's shape nor with the parallelism."""
_IN_SHAPE = {
    "eps": "norm_eps",
    "theta": "rope_theta",
    "scaling": "rope_scaling",
    "scaling_factor": "rope_scaling",
}


def architecture(spec: Any) -> dict[str, Any]:
    """Return the identity of a ``ModelSpec``. The context length is no part of it, since no output depends on it."""
    found: dict[str, Any] = {"name": spec.name}
    with suppress(AttributeError, IndexError):  # a user's model need not have TorchTitan's layers
        shape = asdict(shape_of(spec.model))
        found |= {key: value for key, value in shape.items() if value or value is False} | found
        found.pop("max_seq_len", None)
    if hasattr(spec.model, "hf_fields"):
        found = hf_config.transformers_identity(spec.model.hf_fields) | found
    values: dict[str, dict[Any, None]] = defaultdict(dict)
    for config in _configs(spec.model):
        if isinstance(config, MoE.Config):
            values["expert_bias"][config.load_balance_coeff is not None] = None
        own = fields_of(config)
        for name in _DETAILS.intersection(own):
            value = own[name]
            if is_dataclass(value):  # TorchTitan 0.3 has the name of this class instead
                value = type(value).__qualname__.removesuffix(".Config").lower()
            if isinstance(value, int | float | str | None):
                values[name][value] = None
    for name, distinct in sorted(values.items()):
        key = _IN_SHAPE[name] if _IN_SHAPE.get(name) in found else name
        if len(distinct) > 1:  # the layers differ
            found[key] = list(distinct)
        else:
            found.setdefault(key, *distinct)
    return {f"model.{key}": value for key, value in found.items()}


def _configs(node: Any) -> Iterator[Any]:
    if isinstance(node, list | tuple):
        for item in node:
            yield from _configs(item)
    elif is_dataclass(node) and not isinstance(node, type):
        yield node
        yield from _configs(list(fields_of(node).values()))


def tokenizer_identity(folder: str, tokenizer: Any, chat: bool) -> dict[str, Any]:
    """Return the identity of a loaded tokenizer. Of another class than ours, only the vocabulary's files are known."""
    found = tokenizer.identity(chat) if isinstance(tokenizer, Tokenizer) else {}
    with suppress(UserError):
        found["tokenizer.vocabulary"] = tokenizer_digest(str(training_folder(Path(folder), SETTING)))[:16]
    return found
