"""What the reader of token files needs to know about the run's tokenizer, loaded once for all sources."""

from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from torchtitan_diloco import assets
from torchtitan_diloco.config.tokenizer import read_config, tokenizer_sha256, training_folder
from torchtitan_diloco.data.preparing.encoding import special_ids_around
from torchtitan_diloco.data.preparing.tokenizer import load_tokenizer, open_tokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import TOKENIZER_FILES, infer_eos_id, token_text
from torchtitan_diloco.errors import UserError

_SETTING = "model.hf_assets_path"


@dataclass(frozen=True, kw_only=True, slots=True)
class Vocabulary:
    """A tokenizer's hash, its largest id plus one, and its special ids. None means absent or unknown."""

    sha256: str
    entries: int | None = None
    bos_id: int | None = None
    eos_id: int | None = None
    adds_bos: bool = False
    """Whether the tokenizer begins a prompt with BOS. GPT-2's and SmolLM2's name that token, but never add it."""
    special_ids: frozenset[int] = frozenset()
    """All added tokens, as opposed to those that were learned from text."""
    tokenizer: Any = field(default=None, compare=False, repr=False)
    """The ``tokenizers.Tokenizer``, if the folder has a tokenizer.json."""


def vocabulary_of(tokenizer_dir: str | Path) -> Vocabulary:
    """Describe a tokenizer. The result is cached while its files are unchanged. Raises UserError."""
    folder, versions = assets.resolve(tokenizer_dir).absolute(), []
    for name in TOKENIZER_FILES:
        with suppress(OSError):
            status = (folder / name).stat()
            versions.append((name, status.st_ino, status.st_size, status.st_ctime_ns))
    return _load(folder, tuple(versions))


@lru_cache(maxsize=8)
def _load(given: Path, versions: object) -> Vocabulary:
    sha256, folder = tokenizer_sha256(given), training_folder(given, _SETTING)
    if not (folder / "tokenizer.json").is_file():
        with suppress(UserError):  # a user's own tokenizer class may still load it
            loaded = open_tokenizer(folder)
            return Vocabulary(
                sha256=sha256,
                bos_id=loaded.bos_id,
                eos_id=loaded.end_id,
                adds_bos=bool(loaded.default_add_bos),
            )
        return Vocabulary(sha256=sha256)
    # TorchTitan's class would import torch, which `validate` avoids.
    tokenizer = load_tokenizer(folder / "tokenizer.json", _SETTING)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    settings = read_config(folder / "tokenizer_config.json", _SETTING)

    def declared(key: str) -> int | None:
        token = token_text(settings.get(key))
        return tokenizer.token_to_id(token) if isinstance(token, str) else None

    bos_id, eos_id = declared("bos_token"), declared("eos_token")
    before, _ = special_ids_around(tokenizer)
    return Vocabulary(
        sha256=sha256,
        adds_bos=bool(before or settings.get("add_bos_token")),
        special_ids=frozenset(tokenizer.get_added_tokens_decoder()),
        tokenizer=tokenizer,
        entries=max(tokenizer.get_vocab().values()) + 1,
        bos_id=next(iter(before), None) if bos_id is None else bos_id,
        eos_id=infer_eos_id(folder, tokenizer, _SETTING) if eos_id is None else eos_id,
    )
