"""Tokenise documents and pack them into rows of seq_len + 1 tokens, losing and repeating no prediction.

Of a document t[0..n) the model is given t[0..n-1) and predicts t[1..n), as in TorchTitan's text loader:
nothing is predicted across a document's end, and the final token (EOS) is never an input. The inputs of all
documents form one stream, cut every seq_len tokens. A row stores its seq_len inputs and the label of its last
one; the other labels are the following inputs, except that where a document starts, the label before it is
EOS. If a document continues in the next row, that row therefore begins with this row's final token. Inputs
after the last whole row (fewer than seq_len) are left out.

`starts` of a row are the columns, in [0, seq_len), at which a document begins; positions restart there and at
the row's start.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.preparing import parsers

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_CONTEXT = 256  # characters on each side of a cut
_WORD_END = re.compile(r"(?<=\w)\W")
_BATCH_DOCUMENTS = 4096

Tokens = npt.NDArray[np.unsignedinteger]


class Continuation(np.ndarray):
    """Further tokens of the previous document, starting with a repeat of its last token so far."""


class _Piece(NamedTuple):
    text: str
    repeated: int
    """Leading ids that the previous piece has already produced; 0 at the start of a document."""
    last: bool


def special_ids_around(tokenizer: "Tokenizer") -> tuple[list[int], list[int]]:
    """Return the ids that the post-processor adds before and after a text."""
    probe = tokenizer.encode("", add_special_tokens=False)
    marker = (1 << 32) - 1  # outside any vocabulary
    probe.pad(1, pad_id=marker)
    template = tokenizer.post_process(probe).ids
    return template[: template.index(marker)], template[template.index(marker) + 1 :]


class Encoder:
    """Encodes documents between ``prefix`` and ``suffix``, in addition to the tokenizer's own special tokens.

    The tokenizers library needs over a hundred bytes per token, so a long document is encoded in pieces. To get the ids of
    the whole document, it is cut only at the end of a word where the following text does not change the preceding ids.
    Each piece is encoded after some of the preceding text, because many tokenizers treat the start of a text specially.
    """

    def __init__(
        self, tokenizer: "Tokenizer", prefix: Sequence[int], suffix: Sequence[int], dtype: npt.DTypeLike
    ) -> None:
        self._tokenizer = tokenizer
        self._dtype = dtype
        self._previous_id = 0
        before, after = special_ids_around(tokenizer)
        self._prefix = [*prefix, *before]
        self._suffix = [*after, *suffix]

    def batches(self, texts: Iterable[str], characters: int) -> Iterator[list[Tokens]]:
        """Turn `DocumentReader.pieces` into input for `Packer.add`, about ``characters`` at a time."""
        batch: list[_Piece] = []
        size = 0
        for piece in self._pieces(texts):
            batch.append(piece)
            size += len(piece.text)
            if size >= characters or len(batch) >= _BATCH_DOCUMENTS:
                yield self._encode(batch)
                batch, size = [], 0
        if batch:
            yield self._encode(batch)

    def _pieces(self, texts: Iterable[str]) -> Iterator[_Piece]:
        held, repeated, search_from = "", 0, parsers.PIECE_CHARACTERS
        for text in texts:
            held += text
            begin = 0
            while found := _WORD_END.search(held, search_from, len(held) - _CONTEXT):
                cut = found.start()
                context = max(begin, cut - _CONTEXT)
                before, around = self._ids([held[context:cut], held[context : cut + _CONTEXT]])
                if len(before) > 1 and around[: len(before)] == before:
                    yield _Piece(held[begin:cut], repeated, last=False)
                    begin, repeated, search_from = context, len(before), cut + parsers.PIECE_CHARACTERS
                else:
                    search_from = cut + _CONTEXT
            held = held[begin:]
            if isinstance(text, parsers.Unfinished):
                search_from = max(search_from - begin, len(held) - _CONTEXT)
            else:
                yield _Piece(held, repeated, last=True)
                held, repeated, search_from = "", 0, parsers.PIECE_CHARACTERS

    def _ids(self, texts: list[str]) -> Iterator[list[int]]:
        return (
            encoding.ids for encoding in self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        )

    def _encode(self, batch: list[_Piece]) -> list[Tokens]:
        arrays: list[Tokens] = []
        for piece, ids in zip(batch, self._ids([piece.text for piece in batch]), strict=True):
            ids[: piece.repeated] = [] if piece.repeated else self._prefix
            if piece.last:
                ids += self._suffix
            if piece.repeated:
                ids.insert(0, self._previous_id)
            if not piece.last:
                self._previous_id = ids[-1]
            array = np.fromiter(ids, self._dtype, len(ids))
            arrays.append(array.view(Continuation) if piece.repeated else array)
        return arrays


class Block(NamedTuple):
    """Consecutive rows."""

    tokens: Tokens
    """[rows, seq_len + 1]"""
    start_offsets: npt.NDArray[np.int32]
    """[rows + 1]: row r's starts are start_columns[start_offsets[r]:start_offsets[r + 1]]"""
    start_columns: npt.NDArray[np.uint32]


class Packer:
    """Takes documents, gives blocks of exactly `rows_per_block` rows, and a shorter last one from `finish`."""

    def __init__(self, seq_len: int, rows_per_block: int, dtype: npt.DTypeLike) -> None:
        self._seq_len = seq_len
        self._rows = rows_per_block
        self._inputs: Tokens = np.empty(0, dtype=dtype)
        self._labels: Tokens = np.empty(0, dtype=dtype)
        self._starts = np.empty(0, dtype=np.int64)  # in self._inputs
        self.documents = 0
        self.sequences = 0
        self.block_inputs = rows_per_block * seq_len
        self._repeated = 0

    def resume(self, blocks: int, documents: int, inputs: int) -> None:
        """Continue after ``blocks`` blocks. `add` gets the text again from an earlier place, which has these counts."""
        self.sequences = blocks * self._rows
        self.documents = documents
        self._repeated = blocks * self.block_inputs - inputs

    @property
    def inputs(self) -> int:
        """Inputs of all documents so far."""
        return self.sequences * self._seq_len + self.pending - self._repeated

    @property
    def pending(self) -> int:
        """Inputs that are in no block yet."""
        return int(self._inputs.size)

    def add(self, documents: Iterable[Tokens]) -> list[Block]:
        """Takes documents (BOS and EOS included) or their continuations, and returns the blocks that are full now."""
        usable = [document for document in documents if document.size > 1]
        if not usable:
            return []
        lengths = np.array([document.size - 1 for document in usable], dtype=np.int64)
        starts = self.pending + np.cumsum(lengths) - lengths
        starts = starts[[not isinstance(document, Continuation) for document in usable]]
        self._inputs = np.concatenate([self._inputs, *(document[:-1] for document in usable)])
        self._labels = np.concatenate([self._labels, *(document[1:] for document in usable)])
        self._starts = np.concatenate([self._starts, starts])
        self.documents += len(starts)
        if repeated := min(self._repeated, self.pending):
            self._drop(repeated)
            self._repeated -= repeated
        blocks = []
        while self.pending >= self.block_inputs:
            blocks.append(self._cut(self._rows))
        return blocks

    def finish(self) -> list[Block]:
        """The last whole rows; fewer than seq_len inputs stay pending, in no row."""
        rows = self.pending // self._seq_len
        return [self._cut(rows)] if rows else []

    def _cut(self, rows: int) -> Block:
        size = rows * self._seq_len
        last_labels = self._labels[self._seq_len - 1 : size : self._seq_len]
        tokens = np.concatenate(
            [self._inputs[:size].reshape(rows, self._seq_len), last_labels[:, None]], axis=1
        )
        here = int(np.searchsorted(self._starts, size))
        row_of_start, columns = np.divmod(self._starts[:here], self._seq_len)
        offsets = np.zeros(rows + 1, dtype=np.int32)
        np.cumsum(np.bincount(row_of_start, minlength=rows), out=offsets[1:])
        self._drop(size)
        self.sequences += rows
        return Block(tokens, offsets, columns.astype(np.uint32))

    def _drop(self, size: int) -> None:
        self._inputs = self._inputs[size:]
        self._labels = self._labels[size:]
        self._starts = self._starts[self._starts >= size] - size
