"""Batch tokenization with TorchTitan's tokenizer class, and the hash that identifies a tokenizer."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.tokenizer import TRAINING_COPY, tokenizer_sha256, training_folder
from torchtitan_diloco.data.preparing.packing import Encoder
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS, MORE_TEMPLATES
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.utils import tokenizer_class

if TYPE_CHECKING:
    from tokenizers import Tokenizer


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
    try:
        return tokenizer_class()(tokenizer_path=str(folder))
    except Exception as error:  # the tokenizers library raises plain Exception for a damaged file
        reason = str(error).removeprefix("model.hf_assets_path: ")
        raise UserError(f"{setting}: the tokenizer in {folder} cannot be loaded: {reason}") from error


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
        self._wrapper = open_tokenizer(folder, setting)
        if (eos_id := self._wrapper.end_id) is None:
            raise UserError(
                f"{setting}: the tokenizer in {folder} has no end-of-text token; "
                'set "eos_token" in its tokenizer_config.json'
            )
        self._tokenizer = self._wrapper.tokenizer
        self.splits_special_tokens: bool = self._tokenizer.encode_special_tokens
        """Whether a special token's text in a document is encoded as ordinary text. `to_json` omits this."""
        self.bos_id: int | None = None if omits_bos else self._wrapper.bos_id
        self.eos_id: int = eos_id
        self.vocab_size: int = max(self._tokenizer.get_vocab().values()) + 1
        """Largest id plus one: vocabularies may have holes."""
        self.dtype: npt.DTypeLike = np.dtype(np.uint16 if self.vocab_size <= 1 << 16 else np.uint32)
        self._prefix = [self.bos_id] if self.bos_id is not None and not self._wrapper.hf_adds_bos else []
        adds_eos = self._wrapper.hf_adds_eos or self._tokenizer.encode("").ids[-1:] == [eos_id]
        self._suffix = [] if adds_eos else [self.eos_id]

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
