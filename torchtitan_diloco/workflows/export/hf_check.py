"""Load an export's config and tokenizer as its users will, and compare them with training. No weights are loaded."""

import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, GenerationConfig
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.titan.hf.building import brief_error, loaded_config
from torchtitan_diloco.workflows.export.tokenizer import backend_of

VERSION = f"transformers {transformers.__version__}"

_ACCENTS = "Café déjà vu, naïve Ærø ﬁn ²"
_PROBES = (
    "In 1987, 1234567 sacks cost $3.50 (or 12%).",
    "I'M sure they've said: \"it's camelCase_or_not\"...?!",
    " one\ntwo.\n\n  three\r\n\tfour   ",
    _ACCENTS,
    unicodedata.normalize("NFD", _ACCENTS),
    "Привет, 世界。 नमस्ते 🙂",
)
"""Texts on which the normalizers and pre-tokenizers of different families disagree."""


def causal_class(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that name the class which ``AutoModelForCausalLM`` loads; empty if there is none."""
    kind = str(fields.get("model_type"))
    with suppress(Exception), _quiet():  # `config_difference` reports it
        kind = loaded_config(fields).model_type  # a Mistral with layer types becomes a Ministral
    name = MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(kind)
    return {"architectures": [name], "model_type": kind} if name else {}


def encodes_positions_alike(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """Return whether two configs give the same tensor shapes and rotary embeddings.

    YaRN and LongRoPE can derive their factor from the declared context length.
    """
    try:
        with _quiet():
            return _positional_state(first) == _positional_state(second)
    except Exception:  # noqa: BLE001  (a family may refuse a length with any error)
        return False


def _positional_state(fields: dict[str, Any]) -> list[Any]:
    model = _blank_model(loaded_config(fields))
    state: list[Any] = [tensor.shape for tensor in model.state_dict().values()]
    positions = torch.arange(2)[None]
    for module in model.modules():
        if not any(name.endswith("inv_freq") for name in module._buffers):
            continue
        rotary = type(module)(module.config)  # on the CPU, where it has values
        rotations = (name for name in rotary._buffers if name.endswith("inv_freq") and "original" not in name)
        for name in rotations:
            layer_type = name.removesuffix("inv_freq").rstrip("_")
            angles = rotary(torch.zeros(1), positions, *filter(None, [layer_type]))
            state.append([each.tolist() for each in angles])
    return state


def config_difference(folder: Path, length: int, ids: dict[str, Any]) -> str:
    """Say how the loaded configs differ from training's class, context length and special ``ids``, or return ""."""
    file = "config"
    try:
        with _quiet():
            config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
            name = type(_blank_model(config)).__name__
            file = "generation_config"
            generation = GenerationConfig.from_pretrained(folder) if ids else None
    except Exception as error:  # noqa: BLE001  (each family validates its config in its own way)
        return f"{VERSION} rejects {file}.json ({brief_error(error)})"
    expected = ids | {"architectures": [name]} | ({"max_position_embeddings": length} if length else {})
    for file, loaded, fields in (("config", config, expected), ("generation_config", generation, ids)):
        for field, value in fields.items():
            if (found := getattr(loaded, field, None)) != value:
                return f"{VERSION} reads {field} of {file}.json as {found}, but it must be {value}"
    return ""


def tokenizer_difference(folder: Path, trained: CorpusTokenizer, prefix: Sequence[int]) -> str:
    """Say how ``AutoTokenizer`` differs from ``trained``, which began a document with ``prefix``, or return ""."""
    try:
        with _quiet():
            loaded = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
            difference = _encoding_difference(loaded, trained, prefix)
    except Exception as error:  # noqa: BLE001  (the tokenizers library raises plain Exception)
        return f"{VERSION} cannot use the tokenizer ({brief_error(error)})"
    return difference and f"{VERSION} loads the tokenizer as a {type(loaded).__name__}, which {difference}"


def _encoding_difference(loaded: Any, trained: CorpusTokenizer, prefix: Sequence[int]) -> str:
    ours = backend_of(trained)
    theirs = loaded.backend_tokenizer
    for tokenizer in (ours, theirs):
        if getattr(tokenizer.model, "dropout", None):
            tokenizer.model.dropout = None  # it makes the ids random
    if changed := ours.get_vocab().items() ^ theirs.get_vocab().items():
        return f"lacks, adds or renumbers the token {min(changed)[0]!r}"
    for name, wanted in (("eos_token_id", trained.eos_id), ("bos_token_id", trained.bos_id)):
        if wanted not in (None, getattr(loaded, name)):
            return f"has the {name} {getattr(loaded, name)}, but training had {wanted}"
    for text in (*_PROBES, f"a{ours.id_to_token(trained.eos_id)} b"):
        try:
            ids = [*prefix, *ours.encode(text, add_special_tokens=False).ids]
        except Exception:  # noqa: BLE001  (a vocabulary without an unknown token cannot encode every text)
            continue
        # Other words mean other ids for some text, even if this vocabulary has no merge that shows it here.
        if loaded(text).input_ids != ids or _words(theirs, text) != _words(ours, text):
            return f"encodes {text!r} otherwise than training did"
    return ""


def _words(tokenizer: Tokenizer, text: str) -> list[str]:
    """Return the pieces of a text within which the vocabulary applies."""
    if tokenizer.normalizer:
        text = tokenizer.normalizer.normalize_str(text)
    if not tokenizer.pre_tokenizer:
        return [text]
    return [word for word, _ in tokenizer.pre_tokenizer.pre_tokenize_str(text)]


def _blank_model(config: Any) -> Any:
    with torch.device("meta"):
        return AutoModelForCausalLM.from_config(config, trust_remote_code=False)


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the warnings of ``transformers``, which would name a temporary folder or a rejected attempt."""
    level = transformers.logging.get_verbosity()
    transformers.logging.set_verbosity_error()
    try:
        yield
    finally:
        transformers.logging.set_verbosity(level)
