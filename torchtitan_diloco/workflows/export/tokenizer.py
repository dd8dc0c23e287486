"""Make an exported tokenizer encode a prompt as training encoded the start of a document."""

import json
import shutil
from functools import lru_cache
from pathlib import Path

from tokenizers import Tokenizer, processors

from torchtitan_diloco.config.tokenizer import EXPORTED_HASH, TRAINING_COPY, read_config, tokenizer_sha256
from torchtitan_diloco.data.preparing.packing import special_ids_around
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer, load_tokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import TOKENIZER_FILES, token_text

SETTING = "model.hf_assets_path"
GENERIC_CLASS = "PreTrainedTokenizerFast"
"""The class that follows tokenizer.json. A family's own class may replace its normalizer and pre-tokenizer."""

_PINNED_CLASS = f'''"""The tokenizer exactly as tokenizer.json describes it. Loading it does not need trust_remote_code."""

from transformers import {GENERIC_CLASS}


class TrainedTokenizer({GENERIC_CLASS}):
    pass
'''


@lru_cache(maxsize=1)
def backend_of(trained: CorpusTokenizer) -> Tokenizer:
    """Return a shared copy of the tokenizer itself. Copying a large vocabulary takes a second."""
    tokenizer = Tokenizer.from_str(trained.to_json())
    tokenizer.encode_special_tokens = trained.splits_special_tokens
    return tokenizer


def prompt_prefix(trained: CorpusTokenizer, add_bos: bool | None) -> list[int]:
    """Return the ids before a prompt's text. See `write_tokenizer` for ``add_bos``."""
    before, _ = special_ids_around(backend_of(trained))
    return {True: [*trained.prefix, *before], False: [], None: before}[add_bos]


def write_tokenizer(
    trained: CorpusTokenizer, folder: Path, add_bos: bool | None, length: int = 0
) -> list[str]:
    """Adapt the copy of ``trained`` in ``folder``, and return a note if it now gives other ids.

    ``add_bos`` is whether the training documents began with BOS. With None, the tokenizer's post-processor decides.
    ``length``, the model's context length, replaces any other one in the settings.
    """
    tokenizer = Tokenizer.from_str(trained.to_json())
    before, after = special_ids_around(tokenizer)
    prefix = prompt_prefix(trained, add_bos)
    # After a prompt that ends with EOS, the model would start another document.
    file = folder / "tokenizer.json"
    saved = load_tokenizer(file, SETTING) if file.is_file() else None
    # transformers could number the tokens that only the settings declare differently.
    is_stale = saved is None or saved.get_vocab_size() != tokenizer.get_vocab_size()
    if prefix != before or after or is_stale or (saved and saved.truncation):  # training did not truncate
        tokenizer.no_truncation()
        _start_with(tokenizer, prefix).save(str(file))
    settings = read_config(folder / "tokenizer_config.json", SETTING)
    for key in ("add_bos_token", "add_eos_token", "add_prefix_space", "auto_map"):
        settings.pop(key, None)  # training ignored them
    if isinstance(
        settings.get("extra_special_tokens"), list
    ):  # transformers 4 accepts only a dictionary there
        tokens = settings.pop("extra_special_tokens")
        settings["additional_special_tokens"] = tokens or settings.get("additional_special_tokens") or []
    settings |= {
        key: length for key in ("model_max_length", "max_length", "max_len") if length and key in settings
    }
    settings |= {
        "tokenizer_class": GENERIC_CLASS,
        "model_input_names": ["input_ids", "attention_mask"],
        "eos_token": settings.get("eos_token") or tokenizer.id_to_token(trained.eos_id),
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n")
    if older := read_config(folder / "special_tokens_map.json", SETTING):
        # transformers may prefer this file, whereas training prefers tokenizer_config.json.
        names = [name for name in ("bos_token", "eos_token") if name in older and settings.get(name)]
        if stale := [name for name in names if token_text(older[name]) != token_text(settings[name])]:
            older |= {name: token_text(settings[name]) for name in stale}
            (folder / "special_tokens_map.json").write_text(json.dumps(older, indent=2) + "\n")
    if (exported := tokenizer_sha256(folder)) != trained.sha256:
        (copy := folder / TRAINING_COPY).mkdir()
        for name in TOKENIZER_FILES:
            if (trained.folder / name).is_file():
                shutil.copyfile(trained.folder / name, copy / name)
        (copy / EXPORTED_HASH).write_text(exported)
    if prefix == before:
        return []
    return [
        f"unlike the original, the exported tokenizer begins a text {'with' if prefix else 'without'} BOS, as training "
        "did. llama.cpp will not recognize it (docs/reference/models.md#exported-tokenizers)"
    ]


def pin_tokenizer_class(folder: Path) -> Path:
    """Keep ``AutoTokenizer`` from replacing the declared class by the family's, and return the file that this adds.

    It does so for some families, unless the tokenizer has an ``auto_map``. The class named there is used only with
    ``trust_remote_code``, and equals the declared one.
    """
    file = folder / "tokenization_trained.py"
    file.write_text(_PINNED_CLASS)
    settings = read_config(folder / "tokenizer_config.json", SETTING)
    settings["auto_map"] = {"AutoTokenizer": [None, f"{file.stem}.TrainedTokenizer"]}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n")
    return file


def _start_with(tokenizer: Tokenizer, prefix: list[int]) -> Tokenizer:
    """Replace the special tokens that the post-processor adds."""
    names = [tokenizer.id_to_token(i) for i in prefix]
    tokenizer.post_processor = processors.TemplateProcessing(
        single=[*names, "$A"],
        pair=[*names, "$A", *(f"{name}:1" for name in names), "$B:1"],
        special_tokens=list(zip(names, prefix, strict=True)),
    )
    return tokenizer
