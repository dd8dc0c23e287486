"""Write the tokenizer and configs that ``transformers`` needs beside exported weights, and check them with it."""

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.config.tokenizer import read_config
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer, open_tokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS, MORE_TEMPLATES, declared_tokens
from torchtitan_diloco.data.reading.chat_template import ChatTemplate
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.export.tokenizer import (
    SETTING,
    backend_of,
    pin_tokenizer_class,
    prompt_prefix,
    write_tokenizer,
)

_LENGTH = "max_position_embeddings"
_GENERATION = "generation_config.json"


class NotForTransformers(UserError):
    """An export in Hugging Face's format would not be the trained model.

    Attributes:
        key: The setting with which a new run can avoid that, and ``remedy`` says how. Both are empty if none can.
    """

    def __init__(self, reason: str, key: str = "", remedy: str = "") -> None:
        super().__init__(f"--format: {reason}; give --format safetensors, or dcp")
        self.reason = reason
        self.key = key
        self.remedy = remedy


def write_assets(
    source: Path,
    folder: Path,
    shape: Shape,
    dtype: str,
    add_bos: bool | None = True,
    chat: bool = False,
    own_fields: dict[str, Any] | None = None,
    from_scratch: bool = False,
) -> list[str]:
    """Write the tokenizer and the configs. Outside Llama and Qwen, config.json must come from ``source``. Return notes.

    Args:
        add_bos: Training started each document with the tokenizer's BOS token, if it has one.
        chat: It was on conversations, so generation also stops at the token that ends their answers.
        own_fields: The config.json of a model that ``transformers`` has built.
        from_scratch: The weights have seen no longer sequence than that of ``shape``.

    Raises:
        NotForTransformers: ``transformers`` would load another model or tokenizer from these files.
    """
    can_check = _has_transformers()
    notes = [] if can_check else ["the export was not checked with transformers, which is not installed"]
    fields = own_fields or _native_fields(source, shape, notes)
    _copy_tokenizer(source, folder)
    trained = _trained_tokenizer(source, notes)
    generation = _generation_settings(source) if trained else {}
    declared = [generation, fields, _optional(source / hf_config.FILE)]
    end_of_turn = _end_of_turn(source) if trained and chat else None
    ids = _special_ids(trained, declared, shape.vocab_size, end_of_turn) if trained else {}
    if fields:
        precisions = [name for name in ("dtype", "torch_dtype") if name in fields] or ["torch_dtype"]
        fields = fields | ids | dict.fromkeys(precisions, dtype)
        if own_fields or not shape.name:
            fields = _as_trained(fields, shape.max_seq_len, from_scratch, can_check)
        _write(folder / hf_config.FILE, fields)
    length = fields.get(_LENGTH, 0)
    if trained:
        notes += write_tokenizer(trained, folder, add_bos, length or shape.max_seq_len)
        if length and "max_length" in generation:
            generation["max_length"] = length
        _write(folder / _GENERATION, generation | ids)
    if can_check and fields:
        notes += _require_same_config(folder, source, fields, ids)
    if can_check and trained:
        notes += _require_same_tokenizer(folder, trained, add_bos)
    return notes


def _has_transformers() -> bool:
    """Return whether this machine has a usable ``transformers``, without which ``hf_check`` cannot be imported."""
    try:
        from torchtitan_diloco.workflows.export import hf_check  # noqa: F401
    except ImportError:
        return False
    return True


def _native_fields(source: Path, shape: Shape, notes: list[str]) -> dict[str, Any]:
    """Return the config.json for a model of TorchTitan; empty if there is none. Add the reason to ``notes``."""
    file = source / hf_config.FILE
    fields = _optional(file)
    sizes = {"hidden_size": shape.dim, "num_hidden_layers": shape.n_layers, "vocab_size": shape.vocab_size}
    if differences := hf_config.differences(shape, fields):
        notes.append(f"{file} describes another model and was not copied: {'; '.join(differences.values())}")
    if shape.name:
        return hf_config.describe(shape)
    if differences or not sizes.items() <= fields.items():
        notes.append(
            f"transformers needs a config.json as well, and {source} ({SETTING}) has none for this model"
        )
        return {}
    return read_config(file, SETTING)


def _as_trained(fields: dict[str, Any], length: int, from_scratch: bool, can_check: bool) -> dict[str, Any]:
    """Correct what a config.json says of its original weights: their class, quantization and context length."""
    fields = {name: value for name, value in fields.items() if name != "quantization_config"}
    named = {}
    if can_check:
        from torchtitan_diloco.workflows.export import hf_check

        named = hf_check.causal_class(fields)
    fields |= named
    declared = fields.get(_LENGTH)
    if not (declared and length) or length == declared or (length < declared and not from_scratch):
        return fields
    changed = fields | {_LENGTH: length}
    if named:
        return changed if hf_check.encodes_positions_alike(fields, changed) else fields
    return fields if fields.get("rope_scaling") or fields.get("rope_parameters") else changed


def _special_ids(
    trained: CorpusTokenizer, configs: Sequence[dict[str, Any]], vocab_size: int, end_of_turn: int | None
) -> dict[str, Any]:
    """Return the BOS, EOS and padding ids for both configs. None must be written too, or the family's default would apply.

    The ids in the original ``configs`` may belong to another tokenizer. One remains only if it is a special token of
    this tokenizer, such as a chat's end of turn.
    """
    tokenizer = backend_of(trained)
    named, _ = declared_tokens(trained.folder, SETTING)
    added = [i for i, token in tokenizer.get_added_tokens_decoder().items() if token.special]
    candidates = [*added, *map(tokenizer.token_to_id, named.values())]
    special = {i for i in candidates if i is not None and i < vocab_size}

    def declared(name: str) -> Iterator[int]:
        for config in configs:
            value = config.get(f"{name}_token_id")
            values = value if isinstance(value, list) else [value]
            yield from (i for i in values if isinstance(i, int) and i in special)

    bos = next(declared("bos"), None) if trained.bos_id is None else trained.bos_id
    # As padding, a BOS would be masked out of a prompt that is given without an attention mask.
    is_usable = lambda i: i in special and (i != trained.bos_id or i == trained.eos_id)
    own_padding = [tokenizer.token_to_id(named["pad_token"])] if "pad_token" in named else []
    # Further training with transformers would freeze the embedding of a config's padding id.
    other_padding = [i for i in declared("pad") if i != trained.eos_id]
    padding = next(filter(is_usable, [*own_padding, *other_padding]), None)
    ends = [trained.eos_id] if end_of_turn is None else [trained.eos_id, end_of_turn]
    stops = list(dict.fromkeys([*filter(is_usable, declared("eos")), *ends]))
    return {
        "bos_token_id": bos,
        "eos_token_id": stops if len(stops) > 1 else stops[0],
        "pad_token_id": padding,
    }


def _copy_tokenizer(source: Path, folder: Path) -> None:
    for name in ASSETS:
        if (source / name).is_file():
            shutil.copyfile(source / name, folder / name)
    for file in (source / MORE_TEMPLATES).glob("*.jinja"):
        (folder / MORE_TEMPLATES).mkdir(exist_ok=True)
        shutil.copyfile(file, folder / MORE_TEMPLATES / file.name)


def _trained_tokenizer(source: Path, notes: list[str]) -> CorpusTokenizer | None:
    """Return the tokenizer of training, or add to ``notes`` why there is none."""
    if not source.is_dir():
        notes.append(f"without a tokenizer, because there is no folder {source} ({SETTING})")
        return None
    try:
        return CorpusTokenizer(source)
    except UserError as error:
        notes.append(f"the tokenizer files are copied as they are: {error}")
        return None


def _generation_settings(source: Path) -> dict[str, Any]:
    try:
        return read_config(source / _GENERATION, SETTING)
    except UserError as error:
        reason = str(error).removeprefix(f"{SETTING}: ")
        raise NotForTransformers(reason, SETTING, "correct or remove that file") from error


def _require_same_config(
    folder: Path, source: Path, fields: dict[str, Any], ids: dict[str, Any]
) -> list[str]:
    """Raise NotForTransformers if ``transformers`` reads the written config.json otherwise. Return notes."""
    from torchtitan_diloco.workflows.export import hf_check

    if not hf_check.causal_class(fields):
        return [f"{hf_config.FILE} was not checked, because {hf_check.VERSION} does not have its model"]
    if reason := hf_check.config_difference(folder, fields.get(_LENGTH, 0), ids):
        raise NotForTransformers(reason, "model", f"correct [model], or that file in {source}")
    return []


def _require_same_tokenizer(folder: Path, trained: CorpusTokenizer, add_bos: bool | None) -> list[str]:
    """Pin the tokenizer's class if ``AutoTokenizer`` gives other ids without that. Return notes."""
    from torchtitan_diloco.workflows.export import hf_check

    prefix = prompt_prefix(trained, add_bos)
    if not (unpinned := hf_check.tokenizer_difference(folder, trained, prefix)):
        return []
    file = pin_tokenizer_class(folder)
    if reason := hf_check.tokenizer_difference(folder, trained, prefix):
        raise NotForTransformers(reason, SETTING, "correct the tokenizer's files, or choose another")
    return [f"keep {file.name} and the auto_map in tokenizer_config.json. Without them, {unpinned}"]


def _end_of_turn(source: Path) -> int | None:
    with suppress(ValueError):  # the template may reject the example
        return ChatTemplate(open_tokenizer(source)).end_of_turn()
    return None


def _optional(file: Path) -> dict[str, Any]:
    try:
        return hf_config.read(file)
    except UserError:
        return {}


def _write(file: Path, fields: dict[str, Any]) -> None:
    file.write_text(json.dumps(fields, indent=2) + "\n")
