"""Read any number of token files as one corpus of the run's tokenizer.

The files are joined in the order of their hashes, so neither their names nor the order of a listing matter. Samples are
windows of seq_len + 1 tokens, each beginning at the last token of the one before, as Megatron's GPT dataset cuts them. A
window may span files, and only the tokens after the last whole window are left out. Positions restart at documents, so that
attention does not cross them. A document's last token predicts the first of the next.
"""

import hashlib
import json
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, groupby, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from torchtitan_diloco import assets
from torchtitan_diloco.config.tokenizer import read_config, tokenizer_sha256, training_folder
from torchtitan_diloco.data.corpus import (
    Sequences,
    check_ids,
    map_file,
    map_unchanged,
    on_demand,
    prefetch,
    reading,
)
from torchtitan_diloco.data.preparing.packing import special_ids_around
from torchtitan_diloco.data.preparing.tokenizer import load_tokenizer, open_tokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import file_versions, infer_eos_id, token_text
from torchtitan_diloco.data.tokens.formats import TokenFile, recorded_tokenizer, truncated
from torchtitan_diloco.data.tokens.listing import SETTING, companions
from torchtitan_diloco.data.tokens.megatron import read_index
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Finding, UserError

_TOKENIZER_SETTING = "model.hf_assets_path"

HEAD_TOKENS = 1 << 16
"""Tokens at the start of a file from which its use of BOS and EOS is judged."""

SHOWN_TOKENS = 40
SAMPLED_FILES = 32
LEAST_AGREEMENT = 0.95
"""See `_agreement`. A tokenizer reproduces nearly all of its own pairs."""
MOST_REPEATS = 0.5
"""If a larger share of the ids lies within long runs of one id, the file is padded."""
_RUN = 8  # equal ids in a row that count as a long run
_PLACES = 4  # in each file, so that one unusual document does not decide
_PLACE_TOKENS = 512
_FEWEST_PAIRS = 200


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
    """Describe a tokenizer. It is loaded once for all sources, while its files are unchanged. Raises UserError."""
    folder = assets.resolve(tokenizer_dir).absolute()
    return _load_vocabulary(folder, file_versions(folder))


@lru_cache(maxsize=8)
def _load_vocabulary(given: Path, versions: object) -> Vocabulary:
    sha256 = tokenizer_sha256(given)
    folder = training_folder(given, _TOKENIZER_SETTING)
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
    tokenizer = load_tokenizer(folder / "tokenizer.json", _TOKENIZER_SETTING)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    settings = read_config(folder / "tokenizer_config.json", _TOKENIZER_SETTING)

    def declared(key: str) -> int | None:
        token = token_text(settings.get(key))
        return tokenizer.token_to_id(token) if isinstance(token, str) else None

    bos_id = declared("bos_token")
    eos_id = declared("eos_token")
    before, _ = special_ids_around(tokenizer)
    return Vocabulary(
        sha256=sha256,
        adds_bos=bool(before or settings.get("add_bos_token")),
        special_ids=frozenset(tokenizer.get_added_tokens_decoder()),
        tokenizer=tokenizer,
        entries=max(tokenizer.get_vocab().values()) + 1,
        bos_id=next(iter(before), None) if bos_id is None else bos_id,
        eos_id=infer_eos_id(folder, tokenizer, _TOKENIZER_SETTING) if eos_id is None else eos_id,
    )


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
    dropped = 0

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
        self.seq_len = seq_len
        self._eos_id = eos_id
        self._firsts = [0, *accumulate(file.tokens for file in self.files)]
        self.tokens = self._firsts[-1]
        self.predictions = max(0, self.tokens - 1)

    def __len__(self) -> int:
        return window_count(self.tokens, self.seq_len)

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        """The windows with these ids ([B], any order). Raises IndexError for an id that is not there."""
        check_ids(ids, len(self))
        return self._windows((ids * self.seq_len).tolist(), self.seq_len)

    def read_span(self, begin: int, end: int) -> Sequences:
        """See `Text`."""
        return self._windows([begin], end - begin)

    def _windows(self, firsts: Sequence[int], length: int) -> Sequences:
        """Return the window of ``length + 1`` tokens that begins at each of the tokens ``firsts``."""
        tokens = np.empty((len(firsts), length + 1), dtype=np.int64)
        starts = np.zeros((len(firsts), length + 1), dtype=np.int64)
        pieces = [(row, *piece) for row, first in enumerate(firsts) for piece in self._pieces(first, length)]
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

    def _pieces(self, first: int, length: int) -> Iterator[tuple[int, MappedFile, int, int]]:
        """Yield the column, the file, and the range in that file of each part of a window."""
        column = 0
        number = bisect_right(self._firsts, first) - 1
        while column <= length:
            file = self.files[number]
            begin = first + column - self._firsts[number]
            end = min(file.tokens, begin + length + 1 - column)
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
    digest = _digest_of(files, vocabulary, seq_len)
    corpus = TokenCorpus(files, seq_len, digest, max(file.largest for file in files) + 1, vocabulary.eos_id)
    corpus.suspicions = suspicions
    return corpus


def _digest_of(files: Sequence[TokenFile], vocabulary: Vocabulary, seq_len: int) -> str:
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


def decoded_text(ids: Sequence[int], vocabulary: Vocabulary | None) -> str:
    """Return the first ids as quoted text with escaped control characters, or as numbers without a tokenizer."""
    ids = list(ids[:SHOWN_TOKENS])
    if vocabulary is None or vocabulary.tokenizer is None or not _in_range(ids, vocabulary):
        return f"the ids {' '.join(map(str, ids))}"
    return repr(vocabulary.tokenizer.decode(ids, skip_special_tokens=False))


def first_ids(file: TokenFile) -> list[int]:
    return list(MappedFile(file).ids[:SHOWN_TOKENS].tolist())


def tokenizer_warnings(
    files: Sequence[TokenFile], vocabulary: Vocabulary, most: int = SAMPLED_FILES
) -> Iterator[str]:
    """Yield the signs of padding or of another tokenizer in up to ``most`` of the files. Raises UserError."""
    files = [file for file in files if file.tokens]
    if not files or vocabulary.entries is None:
        return
    sample = files[:: math.ceil(len(files) / most)]
    recorded = sorted(set(map(recorded_tokenizer, sample)) - {""})
    named = f" (recorded: {', '.join(map(repr, recorded))})" if recorded else ""
    limit = int(np.iinfo(files[0].dtype).max) + 1
    # Special tokens may have been added after the corpus was made.
    if any(number not in vocabulary.special_ids for number in range(limit, vocabulary.entries)):
        yield Finding(
            f"{files[0].path} has {files[0].width} bytes per id, too few for the tokenizer's {vocabulary.entries:,} "
            f"entries, so its ids have wrapped or are another tokenizer's{named}",
            "check the tokenizer, or write the files with 4 bytes per id",
        )
    elif padded := [(file, share) for file in sample if (share := _repeated_share(file)) > MOST_REPEATS]:
        yield Finding(
            f"{padded[0][1]:.0%} of the first ids of {padded[0][0].path} repeat the id before them, so the file seems to "
            "hold padding, which the model would be trained on",
            "write the documents without padding",
        )
    elif foreign := [file for file in sample if _agreement(file, vocabulary) < LEAST_AGREEMENT]:
        others = f" and {len(foreign) - 1} more of {len(sample)} sampled files" if foreign[1:] else ""
        yield Finding(
            f"the ids of {foreign[0].path}{others} are not what this tokenizer makes of any text, so they seem to be "
            f"another tokenizer's{named}. They begin {decoded_text(first_ids(foreign[0]), vocabulary)}",
            "use the tokenizer that made the files",
        )


def _repeated_share(file: TokenFile) -> float:
    """Return the share of the first ids that lie in blocks of one id; 0 if there is too little to judge."""
    ids = MappedFile(file).head()
    blocks = ids[: len(ids) // _RUN * _RUN].reshape(-1, _RUN)
    return float((blocks == blocks[:, :1]).all(axis=1).mean()) if len(ids) >= _FEWEST_PAIRS else 0.0


def _agreement(file: TokenFile, vocabulary: Vocabulary) -> float:
    """Decode parts of a file, encode the text again, and return the share of the pairs of adjacent ids that recur.

    Another tokenizer's ids decode to fragments of words, which this one would have joined differently. The result is 1
    if there is too little to judge.
    """
    ids = MappedFile(file).ids
    tokenizer = vocabulary.tokenizer
    if tokenizer.decoder is None:  # it then joins tokens with spaces, which is not the text
        return 1.0
    recurs: list[bool] = []
    for begin in range(0, len(ids), max(_PLACE_TOKENS, math.ceil(len(ids) / _PLACES))):
        part = ids[begin : begin + _PLACE_TOKENS].tolist()
        if not _in_range(part, vocabulary):
            return 0.0
        for is_special, group in groupby(part, vocabulary.special_ids.__contains__):
            if not is_special:
                run = list(group)
                try:
                    encoding = tokenizer.encode(tokenizer.decode(run), add_special_tokens=False)
                except Exception:  # noqa: BLE001 - the library's only class, as for text without an unknown token
                    continue
                again = set(pairwise(encoding.ids))
                # The first and the last token may be cut off from their words.
                recurs += [pair in again for pair in pairwise(run[1:-1])]
    return sum(recurs) / len(recurs) if len(recurs) >= _FEWEST_PAIRS else 1.0


def _in_range(ids: Sequence[int], vocabulary: Vocabulary) -> bool:
    return all(0 <= number < (vocabulary.entries or 0) for number in ids)
