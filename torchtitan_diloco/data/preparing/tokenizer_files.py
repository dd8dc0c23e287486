"""Find a tokenizer by folder, file or Hugging Face Hub name, and read its special tokens and chat templates."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_diloco import assets
from torchtitan_diloco.config.tokenizer import VOCABULARY_FILES, read_config
from torchtitan_diloco.data.hugging_face import ask
from torchtitan_diloco.errors import UserError

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_CONFIG_FILES = ("tokenizer_config.json", "special_tokens_map.json", "config.json")
TOKENIZER_FILES = (*VOCABULARY_FILES, *_CONFIG_FILES)
ASSETS = (
    "tokenizer.json", "tokenizer_config.json", "tokenizer.model", "special_tokens_map.json", "added_tokens.json",
    "vocab.json", "vocab.txt", "merges.txt", "chat_template.jinja", "generation_config.json",
)  # fmt: skip
"""Files of a Hugging Face model besides the weights and config.json."""
MORE_TEMPLATES = "additional_chat_templates"
"""Subfolder in which transformers saves the named chat templates."""
GENERATION_MARK = "\ufdd0generation\ufdd1"
"""Stands for a generation tag in a rendered chat template. Unicode reserves these characters for internal use."""
HUB_NAME = r"\w[\w.-]*/[\w.-]+"
_USUAL_EOS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]")


def locate_tokenizer(given: str | Path, setting: str) -> str:
    """Return the tokenizer's folder or ``bundled:NAME``. OWNER/NAME is downloaded unless OWNER is a local folder."""
    path = assets.resolve(given)
    if os.path.isfile(path):
        if path.name not in VOCABULARY_FILES:
            raise UserError(
                f"{setting}: TorchTitan finds a tokenizer by its file name; save {path} as tokenizer.json in a folder "
                "(convert a SentencePiece model with transformers first)"
            )
        return str(path.parent)
    if not re.fullmatch(HUB_NAME, str(given)) or os.path.exists(path.parent):
        return str(given)
    return download(str(given), [*TOKENIZER_FILES, "added_tokens.json"], setting)


def download(given: str, patterns: list[str], setting: str) -> str:
    """Fetch files of a Hub repository into Hugging Face's cache, and return their folder. Raises UserError."""
    from huggingface_hub import snapshot_download

    subject = f"{given}, which is not a folder,"
    return str(ask(setting, subject, lambda: snapshot_download(given, allow_patterns=patterns)))


def file_versions(folder: Path) -> tuple[tuple[str, int, int, int], ...]:
    """Identify a tokenizer's files as they are now, for a cache's key."""
    versions = []
    for name in (*TOKENIZER_FILES, "added_tokens.json"):
        with suppress(OSError):  # a tokenizer has only some of these files
            status = (folder / name).stat()
            versions.append((name, status.st_ino, status.st_size, status.st_ctime_ns))
    return tuple(versions)


def token_text(token: Any) -> Any:
    """Unwrap a token of a tokenizer's configuration, which is its text or a table with the text as "content"."""
    return token.get("content") if isinstance(token, dict) else token


def declared_tokens(folder: Path, setting: str) -> tuple[dict[str, str], dict[str, bool]]:
    """Return the named special tokens, and the other added tokens with whether they are special, as transformers does."""
    config = read_config(folder / "tokenizer_config.json", setting)
    unnamed: dict[str, bool] = {}
    if "added_tokens_decoder" not in config:  # transformers reads the older files only then
        config |= read_config(folder / "special_tokens_map.json", setting)
        ids = read_config(folder / "added_tokens.json", setting)
        unnamed = dict.fromkeys(sorted(ids, key=ids.__getitem__), False)
    extra = config.get("extra_special_tokens") or config.get("additional_special_tokens") or []
    if isinstance(extra, dict):
        config, extra = config | extra, config.get("additional_special_tokens") or []
    named = {key: token_text(token) for key, token in config.items() if key.endswith("_token")}
    return (
        {key: token for key, token in named.items() if token and isinstance(token, str)},
        unnamed | {token: True for token in map(token_text, extra) if isinstance(token, str)},
    )


def chat_templates(folder: Path, setting: str) -> dict[str, str]:
    """Return the chat templates by name. As in transformers, files replace those of tokenizer_config.json."""
    files = {file.stem: file for file in sorted((folder / MORE_TEMPLATES).glob("*.jinja"))}
    if (folder / "chat_template.jinja").is_file():
        files.setdefault("default", folder / "chat_template.jinja")
    if files:
        return {name: file.read_text(encoding="utf-8") for name, file in files.items()}
    inline = read_config(folder / "tokenizer_config.json", setting).get("chat_template") or {}
    if isinstance(inline, list):
        inline = {one.get("name"): one.get("template") for one in inline if isinstance(one, dict)}
    named = inline if isinstance(inline, dict) else {"default": inline}
    return {str(name): source for name, source in named.items() if isinstance(source, str)}


def infer_eos_id(folder: Path, tokenizer: "Tokenizer", setting: str) -> int | None:
    """Return the end-of-text id from the folder's other files, or that of the only added token with a usual name."""
    declared, special, model = (read_config(folder / name, setting) for name in _CONFIG_FILES)
    if "eos_token" in declared:  # explicitly null
        return None
    vocabulary: dict[str, int] = tokenizer.get_vocab()
    token = special.get("eos_token")
    if token:
        return vocabulary.get(str(token_text(token)))
    if model.get("eos_token_id") in vocabulary.values():
        return int(model["eos_token_id"])
    usual = [i for i, added in tokenizer.get_added_tokens_decoder().items() if added.content in _USUAL_EOS]
    return usual[0] if len(usual) == 1 else None


def follow_settings(backend: "Tokenizer", folder: Path, eos_id: int | None, setting: str) -> int | None:
    """Apply the settings that transformers saves and TorchTitan ignores, and return the id that ends a document.

    ``eos_id`` is the one that tokenizer_config.json declares.
    """
    from tokenizers import AddedToken

    backend.no_padding()
    backend.no_truncation()
    end_id = infer_eos_id(folder, backend, setting) if eos_id is None else eos_id
    named, unnamed = declared_tokens(folder, setting)
    added = added_tokens(backend).values()
    lacking = {**dict.fromkeys(named.values(), True), **unnamed}
    backend.add_tokens(
        [AddedToken(t, special=is_special) for t, is_special in lacking.items() if t not in added]
    )
    config = read_config(folder / "tokenizer_config.json", setting)
    backend.encode_special_tokens = bool(config.get("split_special_tokens"))
    return end_id


def added_tokens(backend: "Tokenizer") -> dict[int, str]:
    return {i: token.content for i, token in sorted(backend.get_added_tokens_decoder().items())}
