"""Open a tokenizer, and encode documents in batches with the ids that training's tokenizer gives."""

import hashlib
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.tokenizer import (
    SPECIAL_KEYS,
    TRAINING_COPY,
    read_config,
    tokenizer_sha256,
    training_folder,
)
from torchtitan_diloco.data.preparing.packing import Encoder
from torchtitan_diloco.data.preparing.tokenizer_files import (
    ASSETS,
    MORE_TEMPLATES,
    added_tokens,
    follow_settings,
    token_text,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.utils import tokenizer_class
from torchtitan_diloco.util.versions import TITAN_03

if TYPE_CHECKING:
    from tokenizers import AddedToken, Tokenizer

_TOKEN_FLAGS = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": True, "special": True}
"""What TorchTitan assumes for a token that tokenizer_config.json gives as a table."""


def load_tokenizer(file: Path, setting: str) -> "Tokenizer":
    """Load a ``tokenizer.json``. Raises UserError naming ``setting`` if it is damaged or empty."""
    from tokenizers import Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(file))
    except Exception as error:  # the tokenizers library raises plain Exception for a damaged file
        raise UserError(
            f"{setting}: the tokenizer {file} cannot be loaded ({error}); copy it again or give another"
        ) from error
    if not tokenizer.get_vocab_size():
        raise UserError(f"{setting}: the tokenizer {file} has no entries; copy it again or give another")
    return tokenizer


def open_tokenizer(folder: Path, setting: str = "model.hf_assets_path") -> Any:
    """Load a ``titan.loaders.tokenizer.Tokenizer``, which imports torch. Raises UserError naming ``setting``."""
    with _loading(folder, setting):
        return tokenizer_class()(tokenizer_path=str(folder))


@contextmanager
def _loading(folder: Path, setting: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the tokenizers library raises plain Exception for a damaged file
        reason = str(error).removeprefix("model.hf_assets_path: ").removeprefix(f"{setting}: ")
        raise UserError(f"{setting}: the tokenizer in {folder} cannot be loaded: {reason}") from error


class _Opened(NamedTuple):
    """The fields of a ``titan.loaders.tokenizer.Tokenizer`` that decide a document's ids."""

    tokenizer: "Tokenizer"
    bos_id: int | None
    eos_id: int | None
    end_id: int | None


def _open_lightly(folder: Path, setting: str) -> _Opened:
    """Like `open_tokenizer`, but spares a folder with a tokenizer.json the seconds and the memory of torch's import."""
    from tokenizers import Tokenizer

    if not (folder / "tokenizer.json").exists():  # TorchTitan builds a tokenizer from the other files
        built = open_tokenizer(folder, setting)
        return _Opened(built.tokenizer, built.bos_id, built.eos_id, built.end_id)
    with _loading(folder, setting):
        backend = Tokenizer.from_file(str(folder / "tokenizer.json"))
        config = read_config(folder / "tokenizer_config.json", setting)
        add = backend.add_special_tokens if TITAN_03 else backend.add_tokens
        add(list(_configured_tokens(config)))
        names = (token_text(config.get(key)) for key in ("bos_token", "eos_token"))
        bos_id, eos_id = (backend.token_to_id(name) if name else None for name in names)
        return _Opened(backend, bos_id, eos_id, follow_settings(backend, folder, eos_id, setting))


def _configured_tokens(config: dict[str, Any]) -> Iterator["AddedToken"]:
    """Yield the tokens that TorchTitan's class adds from tokenizer_config.json, in its order."""
    from tokenizers import AddedToken

    named = [config[key] for key in SPECIAL_KEYS if config.get(key) is not None]
    numbered = config.get("added_tokens_decoder", {}).values()
    for token in (*named, *(one for one in numbered if isinstance(one, dict) and "content" in one)):
        if not isinstance(token, dict):
            yield AddedToken(token, special=True)
        elif token["content"] is not None:
            yield AddedToken(
                token["content"], **{key: token.get(key, value) for key, value in _TOKEN_FLAGS.items()}
            )


def read_tokenizer_files(folder: Path) -> dict[str, bytes]:
    """Return the files that training and an export take from a tokenizer's folder. Raises UserError."""
    patterns = (*ASSETS, "config.json", f"{MORE_TEMPLATES}/*.jinja", f"{TRAINING_COPY}/*")
    try:
        files = [file for pattern in patterns for file in sorted(folder.glob(pattern)) if file.is_file()]
        return {str(f.relative_to(folder)): f.read_bytes() for f in files if not f.name.startswith(".")}
    except OSError as error:
        raise UserError(f"model.hf_assets_path: cannot read {error.filename}: {error.strerror}") from error


class CorpusTokenizer:
    """Encodes documents as TorchTitan's text loader does, with BOS and EOS, but in batches and on all cores.

    ``omits_bos`` ignores a BOS token that the tokenizer only names.

    Raises UserError naming `setting` when the folder holds no usable tokenizer or one without an end-of-text
    token.
    """

    def __init__(
        self, folder: Path, *, setting: str = "model.hf_assets_path", omits_bos: bool = False
    ) -> None:
        self.folder = folder = training_folder(folder, setting)
        self.sha256 = tokenizer_sha256(folder, setting=setting)
        self.omits_bos = omits_bos
        opened = _open_lightly(folder, setting)
        if (eos_id := opened.end_id) is None:
            raise UserError(
                f"{setting}: the tokenizer in {folder} has no end-of-text token; "
                'set "eos_token" in its tokenizer_config.json'
            )
        self._tokenizer = opened.tokenizer
        self.splits_special_tokens: bool = self._tokenizer.encode_special_tokens
        """Whether a special token's text in a document is encoded as ordinary text. `to_json` omits this."""
        self.bos_id: int | None = None if omits_bos else opened.bos_id
        self.eos_id: int = eos_id
        self.vocab_size: int = max(self._tokenizer.get_vocab().values()) + 1
        """Largest id plus one: vocabularies may have holes."""
        self.dtype: npt.DTypeLike = np.dtype(np.uint16 if self.vocab_size <= 1 << 16 else np.uint32)
        of_empty = self._tokenizer.encode("").ids
        self._prefix = [] if self.bos_id is None or self.bos_id in of_empty else [self.bos_id]
        adds_eos = opened.eos_id in of_empty or of_empty[-1:] == [eos_id]
        self._suffix = [] if adds_eos else [self.eos_id]

    @property
    def settings_sha256(self) -> str:
        """Hash of what the folder's other files change in the ids. ``sha256`` covers only a part of that."""
        record = [added_tokens(self._tokenizer), self.splits_special_tokens, self.eos_id]
        return hashlib.sha256(json.dumps(record).encode()).hexdigest()

    def encoder(self) -> Encoder:
        """Return a streaming encoder that gives the same ids as `encode`."""
        return Encoder(self._tokenizer, self._prefix, self._suffix, self.dtype)

    def encode(self, texts: Sequence[str]) -> list[npt.NDArray[np.unsignedinteger]]:
        """One array of ids per text, BOS and EOS included, in the corpus' dtype."""
        encodings = self._tokenizer.encode_batch_fast(list(texts))
        return [np.array([*self._prefix, *e.ids, *self._suffix], dtype=self.dtype) for e in encodings]

    @property
    def prefix(self) -> tuple[int, ...]:
        """Ids prepended to every text."""
        return tuple(self._prefix)

    @property
    def suffix(self) -> tuple[int, ...]:
        """Ids appended to every text."""
        return tuple(self._suffix)

    def to_json(self) -> str:
        """The tokenizer itself, as the ``tokenizers`` library writes it."""
        return str(self._tokenizer.to_str())
