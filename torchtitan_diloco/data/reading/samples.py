"""Verify and open the corpus of a ``[[data.sources]]`` table, in any supported format."""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.corpus import Sequences
from torchtitan_diloco.data.divided.index import is_divided, load_division, typical_part
from torchtitan_diloco.data.divided.parts import checked_parts
from torchtitan_diloco.data.divided.reader import DividedCorpus
from torchtitan_diloco.data.joined import Samples
from torchtitan_diloco.data.preparing.prepare import ensure_prepared
from torchtitan_diloco.data.reading.corpus_size import require_vocabulary
from torchtitan_diloco.data.stamp import has_stamp, open_corpus, verify_once
from torchtitan_diloco.data.tokens.listing import is_token_source, reads_token_files
from torchtitan_diloco.data.tokens.reader import TokenCorpus, open_token_corpus
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Absent, UserError

Identities = Mapping[str, Mapping[str, Any]]
"""The path of each source of a run -> its ``digest`` and its number of ``sequences``."""


@dataclass(frozen=True, slots=True)
class Retired:
    """Stands in for a source of weight 0 whose files are gone, so that the run keeps its identity and positions."""

    path: str
    digest: str
    sequences: int
    vocab_size: int = 0

    def __len__(self) -> int:
        return self.sequences

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        raise Absent(
            f"data.sources.path: {self.path} is missing or has changed, but this island still has to read it; restore "
            "it, or give it the weight 0 with `amend --weights` too"
        )


_kept: dict[tuple[str, str], Samples] = {}


def keep_open(opened: Mapping[str, Samples]) -> None:
    """Let `reopen` return these sources, by path, instead of any earlier ones. Opening one costs a ``stat`` per file."""
    _kept.clear()
    _kept.update({(os.path.abspath(path), samples.digest): samples for path, samples in opened.items()})


def reopen(source: DataSource, tokenizer_dir: str | Path, seq_len: int, known: Identities) -> Samples:
    """Like `open_samples`, for a run that has opened the ``known`` sources before. It may return `Retired`."""
    if (identity := known.get(source.path)) is None:
        return open_samples(source, tokenizer_dir, seq_len)
    if (samples := _kept.get((os.path.abspath(source.path), identity["digest"]))) is not None:
        return samples
    if source.weight:
        return open_samples(source, tokenizer_dir, seq_len)
    with suppress(UserError):
        samples = open_samples(replace(source, prepare_from=""), tokenizer_dir, seq_len)
        if samples.digest == identity["digest"]:
            return samples
    return Retired(source.path, identity["digest"], identity["sequences"])


def is_verified(path: str | Path) -> bool:
    """Return whether a job can use the corpus without reading all of it. Raises UserError if files are missing.

    Of a divided corpus, this covers the common part.
    """
    path = typical_part(str(path))
    return TokenSource(path).is_verified() if is_token_source(path) else has_stamp(Path(path))


def source_digest(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> str:
    """Digest of a source, which is prepared and checked first where that has not been done.

    Raises UserError when it is absent, damaged, or was made for another tokenizer or sequence length.
    """
    if source.share or is_divided(source.path):
        return _open_divided(source, tokenizer_dir, seq_len).digest
    if reads_token_files(source):
        return _open_tokens(source, tokenizer_dir, seq_len).digest
    ensure_prepared(
        source.path,
        source.prepare_from,
        tokenizer_dir,
        seq_len,
        text_key=source.text_key,
        input_format=source.format,
        bos=source.bos,
    )
    return verify_once(source.path).digest


def open_samples(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> Samples:
    """The samples of a source, which is prepared and checked first. Raises UserError as ``source_digest`` does."""
    if source.share or is_divided(source.path):
        return _open_divided(source, tokenizer_dir, seq_len)
    if reads_token_files(source):
        corpus = _open_tokens(source, tokenizer_dir, seq_len)
        if len(corpus) == 0:
            raise UserError(
                f"data.sources.path: {source.path} has {corpus.tokens} tokens, fewer than one sequence of "
                f"training.seq_len {seq_len}"
            )
        return corpus
    source_digest(source, tokenizer_dir, seq_len)
    return open_corpus(Path(source.path))


def _open_divided(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> DividedCorpus:
    """Without a share, only the common part is opened, which is enough for the identity and the held-out text."""
    parts = {
        number: open_samples(DataSource(path=str(folder)), tokenizer_dir, seq_len)
        for number, folder in checked_parts(source.path, source.share, scan=True).items()
    }
    return DividedCorpus(source.path, load_division(source.path), parts)


def _open_tokens(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> TokenCorpus:
    if source.prepare_from:
        raise UserError(
            f"data.sources.prepare_from: {source.path} names token files, which are used as they are; remove the "
            "setting, or give a new folder as path"
        )
    return open_token_corpus(source.path, tokenizer_dir, seq_len)


def require_embeddings(samples: Samples, path: str, *, size: int, written: bool) -> None:
    """Like `require_vocabulary` for an opened source. Of token files, the one with the largest id is named."""
    if isinstance(samples, TokenCorpus):
        path = str(max(samples.files, key=lambda file: file.largest).path)
    require_vocabulary(path=path, needed=samples.vocab_size, size=size, written=written)
