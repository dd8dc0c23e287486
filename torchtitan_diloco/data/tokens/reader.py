"""Read any number of token files as one corpus.

The files are joined in the order of their hashes, so neither their names nor the order of a listing matter. Samples are
windows of seq_len + 1 tokens, each beginning at the last token of the one before, as Megatron's GPT dataset cuts them. A
window may span files, and only the tokens after the last whole window are left out. Positions restart at documents, so that
attention does not cross them. A document's last token predicts the first of the next.
"""

import hashlib
import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Sequences, check_ids
from torchtitan_diloco.data.mapping import map_file, map_unchanged, on_demand, prefetch, reading
from torchtitan_diloco.data.tokens.formats import TokenFile, truncated
from torchtitan_diloco.data.tokens.listing import SETTING, companions
from torchtitan_diloco.data.tokens.megatron import read_index
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.data.tokens.vocabulary import Vocabulary, vocabulary_of
from torchtitan_diloco.errors import UserError

HEAD_TOKENS = 1 << 16
"""Tokens at the start of a file from which its use of BOS and EOS is judged."""


class MappedFile:
    """The ``ids`` of a token file and the starts of its documents. Holds no file descriptor. Raises UserError."""

    def __init__(self, file: TokenFile) -> None:
        index = companions(file.path)[0]
        self._index = None
        self._ends = None
        data = map_unchanged(file.path, file.size, SETTING)
        with reading(file.path, SETTING):
            if file.path.suffix == ".bin":
                self._index = read_index(index, read_ahead=False)
            elif file.documents is not None:
                self._ends = map_file(index).view("<i8")
        self.ids = np.frombuffer(data, file.dtype, file.tokens, file.offset)

    def starts(self, begin: int, end: int, eos_id: int | None) -> npt.NDArray[np.int64]:
        """Return the places in [begin, end) at which a document starts. The file's first token may be omitted."""
        if self._index is not None:
            # Find the sequences that start in the range, then those among them that start a document.
            # The index's arrays are unaligned, so np.searchsorted would copy them whole on every call.
            begins, documents, width = self._index.begins, self._index.documents, self.ids.itemsize
            low, high = (bisect_left(begins, token * width) for token in (begin, end))
            first = documents[bisect_left(documents, low) : bisect_left(documents, high)]
            return begins[first] // width if len(first) else np.empty(0, np.int64)
        if self._ends is not None:
            low, high = self._ends.searchsorted((begin, end))
            return self._ends[low:high]
        # A document starts after an EOS, unless that follows another one: it is then the BOS of a tokenizer with one
        # token for both. The start of the file counts as an EOS.
        before = self.ids[max(0, begin - 2) : end - 1]
        is_end = np.concatenate([[False, True][begin:2], before == eos_id]).astype(bool)
        return begin + np.flatnonzero(is_end[1:] & ~is_end[:-1])

    def head(self) -> npt.NDArray[np.integer]:
        prefetch(self.ids[:HEAD_TOKENS])
        return self.ids[:HEAD_TOKENS]


class TokenCorpus:
    """Windows of ``seq_len + 1`` tokens of ``files``, in the given order. A file is mapped when it is first read.

    ``vocab_size`` is the largest id plus one. ``eos_id`` ends the documents of files without an index.
    """

    suspicions = ""
    """See `TokenSource.suspicions`."""

    def __init__(
        self,
        files: Sequence[TokenFile],
        seq_len: int,
        digest: str,
        vocab_size: int,
        eos_id: int | None = None,
    ) -> None:
        self.files = [file for file in files if file.tokens]
        self.digest = digest
        self.vocab_size = vocab_size
        self._seq_len = seq_len
        self._eos_id = eos_id
        self._firsts = [0, *accumulate(file.tokens for file in self.files)]
        self.tokens = self._firsts[-1]

    def __len__(self) -> int:
        return window_count(self.tokens, self._seq_len)

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        """The windows with these ids ([B], any order). Raises IndexError for an id that is not there."""
        check_ids(ids, len(self))
        length = self._seq_len
        tokens = np.empty((ids.size, length + 1), dtype=np.int64)
        starts = np.zeros((ids.size, length + 1), dtype=np.int64)
        pieces = [(row, *piece) for row, number in enumerate(ids.tolist()) for piece in self._pieces(number)]
        for _, _, file, begin, end in pieces:
            prefetch(file.ids[begin:end])
        for row, column, file, begin, end in pieces:
            tokens[row, column : column + end - begin] = file.ids[begin:end]
            columns = file.starts(begin, end, self._eos_id) + (column - begin)
            starts[row, columns] = columns
            starts[row, column] = column  # each file starts a document
        np.maximum.accumulate(starts, axis=1, out=starts)
        return Sequences(
            np.ascontiguousarray(tokens[:, :-1]), np.arange(length) - starts[:, :-1], tokens[:, 1:].copy()
        )

    def _pieces(self, window: int) -> Iterator[tuple[int, MappedFile, int, int]]:
        """Yield the column, the file, and the range in that file of each part of a window."""
        first, column = window * self._seq_len, 0
        number = bisect_right(self._firsts, first) - 1
        while column <= self._seq_len:
            file = self.files[number]
            begin = first + column - self._firsts[number]
            end = min(file.tokens, begin + self._seq_len + 1 - column)
            yield column, on_demand(MappedFile, file), begin, end
            column += end - begin
            number += 1


def window_count(tokens: int, seq_len: int) -> int:
    return max(0, (tokens - 1) // seq_len)


def open_token_corpus(path: str | Path, tokenizer_dir: str | Path, seq_len: int) -> TokenCorpus:
    """Open a source, which is verified first unless it has a stamp. Raises UserError naming the file at fault."""
    source = TokenSource(path)
    vocabulary = vocabulary_of(tokenizer_dir)
    files = source.verify()
    require_tokenizer(files, vocabulary, tokenizer_dir)
    suspicions = source.suspicions(files)
    if not suspicions:  # a list of the damaged files would refuse their repair
        source.record(files)
    files = sorted(files, key=lambda file: (file.sha256, file.index_sha256))
    digest = digest_of(files, vocabulary, seq_len)
    corpus = TokenCorpus(files, seq_len, digest, max(file.largest for file in files) + 1, vocabulary.eos_id)
    corpus.suspicions = suspicions
    return corpus


def digest_of(files: Sequence[TokenFile], vocabulary: Vocabulary, seq_len: int) -> str:
    """Hash everything that determines the samples of scanned files."""
    record: list[object]
    if len(files) == 1 and files[0].path.suffix == ".bin":  # stored runs depend on this form
        record = ["megatron", seq_len, files[0].index_sha256, files[0].sha256, vocabulary.sha256]
    else:
        contents = [[file.sha256, file.index_sha256, file.dtype] for file in files]
        eos_id = vocabulary.eos_id if any(file.documents is None for file in files) else None
        record = ["token files", seq_len, contents, vocabulary.sha256, eos_id]
    return hashlib.sha256(json.dumps(record).encode()).hexdigest()


def require_tokenizer(
    files: Sequence[TokenFile], vocabulary: Vocabulary, tokenizer_dir: str | Path, setting: str = SETTING
) -> None:
    """Raise UserError naming a file with ids beyond the vocabulary, or one that stops within a document."""
    worst = max(files, key=lambda file: file.largest)
    if vocabulary.entries is not None and worst.largest >= vocabulary.entries:
        raise UserError(
            f"model.hf_assets_path: {worst.path} holds the id {worst.largest}, but the tokenizer {tokenizer_dir} "
            f"has only {vocabulary.entries} entries; the corpus was made with another tokenizer"
        )
    unfinished = [file for file in files if not file.has_length and file.last != vocabulary.eos_id]
    if unfinished and vocabulary.eos_id is not None:
        others_end = any(file.last == vocabulary.eos_id for file in files)
        if others_end or vocabulary.eos_id in MappedFile(unfinished[0]).head():
            raise truncated(unfinished[0], vocabulary.eos_id, setting)
