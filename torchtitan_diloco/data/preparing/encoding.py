"""Tokenise a stream of documents in bounded memory.

The tokenizers library needs over a hundred bytes per token, so a long document is encoded in pieces. To get the ids of
the whole document, it is cut only at the end of a word where the following text does not change the preceding ids.
Each piece is encoded after some of the preceding text, because many tokenizers treat the start of a text specially.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.preparing import parsers
from torchtitan_diloco.data.preparing.packing import Continuation, Tokens

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_CONTEXT = 256  # characters on each side of a cut
_WORD_END = re.compile(r"(?<=\w)\W")
_BATCH_DOCUMENTS = 4096


class _Piece(NamedTuple):
    text: str
    repeated: int
    """Leading ids that the previous piece has already produced; 0 at the start of a document."""
    last: bool


def special_ids_around(tokenizer: "Tokenizer") -> tuple[list[int], list[int]]:
    """Return the ids that the post-processor adds before and after a text."""
    probe, marker = tokenizer.encode("", add_special_tokens=False), (1 << 32) - 1  # outside any vocabulary
    probe.pad(1, pad_id=marker)
    template = tokenizer.post_process(probe).ids
    return template[: template.index(marker)], template[template.index(marker) + 1 :]


class Encoder:
    """Encodes documents between ``prefix`` and ``suffix``, in addition to the tokenizer's own special tokens."""

    def __init__(
        self, tokenizer: "Tokenizer", prefix: Sequence[int], suffix: Sequence[int], dtype: npt.DTypeLike
    ) -> None:
        self._tokenizer, self._dtype = tokenizer, dtype
        self._previous_id = 0
        before, after = special_ids_around(tokenizer)
        self._prefix, self._suffix = [*prefix, *before], [*after, *suffix]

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
