"""Compare the options that decide a corpus's tokens with those in its manifest."""

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from torchtitan_diloco import assets
from torchtitan_diloco.config.schema.diloco import Bos, DataSource
from torchtitan_diloco.data.manifest import Manifest
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import file_versions
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.migrations.corpora import UNCHECKED_OPTIONS


@dataclass(frozen=True, kw_only=True, slots=True)
class Options:
    """What a user asks of a corpus, apart from its input. A format of None and the BOS rule "auto" leave a choice."""

    tokenizer_dir: str
    seq_len: int
    text_key: str
    input_format: Format | None
    bos: Bos

    def tokenizer(self, setting: str = "model.hf_assets_path") -> CorpusTokenizer:
        """Open the tokenizer with the BOS rule. Raises UserError naming ``setting``."""
        return CorpusTokenizer(
            assets.resolve(self.tokenizer_dir), setting=setting, omits_bos=self._omits_bos()
        )

    def _omits_bos(self) -> bool:
        return self.bos != "always" and not vocabulary_of(self.tokenizer_dir).adds_bos

    def differences(self, manifest: Manifest, setting: str = "model.hf_assets_path") -> dict[str, str]:
        """Return the corpus's value of each option that differs, by its key. Raises as `tokenizer` does."""
        folder = assets.resolve(self.tokenizer_dir).absolute()
        tokenizer = _identity(folder, file_versions(folder), setting)
        recorded = manifest.tokenizer
        has_bos = recorded.bos_id is not None
        formats = ("auto", "whole-code") if self.input_format is None else (self.input_format,)
        found = {}
        if recorded.sha256 != tokenizer.sha256 or recorded.settings_sha256 not in (
            "",
            tokenizer.settings_sha256,
        ):
            found["tokenizer"] = recorded.path
        elif self.bos != "auto" and has_bos != (tokenizer.names_bos and not self._omits_bos()):
            found["bos"] = "always" if has_bos else "tokenizer"
        if manifest.seq_len != self.seq_len:
            found["seq_len"] = str(manifest.seq_len)
        if manifest.text_key != self.text_key:
            found["text_key"] = manifest.text_key
        if manifest.input_format not in formats:
            found["format"] = "none" if manifest.input_format == "whole-code" else manifest.input_format
        return found


class _Identity(NamedTuple):
    sha256: str
    settings_sha256: str
    names_bos: bool


@lru_cache(maxsize=8)
def _identity(folder: Path, versions: object, setting: str) -> _Identity:
    """Load a tokenizer once for all sources, while its files have these ``versions``."""
    tokenizer = CorpusTokenizer(folder, setting=setting)
    return _Identity(tokenizer.sha256, tokenizer.settings_sha256, tokenizer.bos_id is not None)


def as_flags(differences: dict[str, str]) -> str:
    """Say how `data prepare` has made a corpus, to continue the words "was prepared"."""
    clauses = {key: f"with --{key.replace('_', '-')} {value}" for key, value in differences.items()}
    if "tokenizer" in differences:  # its files may have changed in place
        clauses["tokenizer"] = f"with another --tokenizer (then at {differences['tokenizer']})"
    if differences.get("format") == "none":
        clauses["format"] = "without --format"
    return " and ".join(clauses.values())


def check_options(manifest: Manifest, source: DataSource, tokenizer_dir: str | Path) -> None:
    """Raise UserError if a source with ``prepare_from`` asks for other options than its corpus was made with.

    `check_fits` compares the sequence length and the vocabulary, as for any other source.
    """
    options = Options(
        tokenizer_dir=str(tokenizer_dir),
        seq_len=manifest.seq_len,
        text_key=source.text_key,
        input_format=source.format,
        bos=source.bos,
    )
    is_earlier = not manifest.tokenizer.settings_sha256
    for key, value in options.differences(manifest).items():
        if key == "tokenizer":
            if manifest.tokenizer.sha256 == vocabulary_of(tokenizer_dir).sha256:
                raise UserError(
                    f"model.hf_assets_path: {tokenizer_dir} has other added or special tokens than the corpus {source.path} "
                    "was prepared with; restore the tokenizer's files, or give the source another path"
                )
        elif not (is_earlier and getattr(source, key) in UNCHECKED_OPTIONS[key]):
            raise UserError(
                f"data.sources.{key}: the corpus {source.path} was prepared with another value; "
                f'set {key} = "{value}" to use that corpus, or give another path'
            )
