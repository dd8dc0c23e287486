"""Cut chosen ranges of a corpus's tokens into sequences, wherever the corpus's own sequences begin."""

from collections.abc import Iterator
from typing import Protocol, cast

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Corpus, Samples, Sequences, check_ids
from torchtitan_diloco.data.reading.framing import IGNORED
from torchtitan_diloco.data.reading.joined import JoinedRows


class Text(Samples, Protocol):
    """A corpus as one stream of tokens, each with its label. Sequence i has those from ``i * seq_len`` on.

    Attributes:
        predictions: The length of the stream.
        dropped: The further tokens that a corpus with shorter rows could have.
    """

    seq_len: int
    predictions: int
    dropped: int

    def read_span(self, begin: int, end: int) -> Sequences:
        """Return the tokens [begin, end) as a batch of one sequence."""


def as_text(samples: Samples) -> Text:
    """``samples`` is an undivided corpus in any format, or one part of a divided one."""
    if isinstance(samples, Corpus):
        return JoinedRows(samples, samples.manifest.seq_len)
    return cast(Text, samples)


class Excerpt:
    """The ``ranges`` [R, 2] of a text, one after another, as a corpus. Each range begins a new document.

    Args:
        size: The number of sequences. If the ranges do not fill them, the last one goes on with the first range. With
            None, they hold each token once, and the last one is padded with ignored labels.
    """

    def __init__(self, text: Text, ranges: npt.NDArray[np.int64], digest: str, size: int | None) -> None:
        self.digest = digest
        self.vocab_size = text.vocab_size
        self._text = text
        begins, ends = np.minimum(ranges, text.predictions).T
        self._ends = ends
        self._reached = np.cumsum(ends - begins)  # the tokens up to the end of each range
        self._tokens = int(self._reached[-1])
        self._is_padded = size is None
        self._size = -(-self._tokens // text.seq_len) if size is None else size

    def __len__(self) -> int:
        return self._size

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        check_ids(ids, len(self))
        shape = (len(ids), self._text.seq_len)
        batch = Sequences(np.zeros(shape, np.int64), np.zeros(shape, np.int64), np.full(shape, IGNORED))
        for row, number in enumerate(ids.tolist()):
            column = 0
            for begin, end in self._spans(number):
                for array, span in zip(batch, self._text.read_span(begin, end), strict=True):
                    array[row, column : column + end - begin] = span
                column += end - begin
            batch.positions[row, column:] = np.arange(shape[1] - column)  # the padding is one document
        return batch

    def _spans(self, number: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges of the text that make up a sequence."""
        place = number * self._text.seq_len
        stop = place + self._text.seq_len
        if self._is_padded:
            stop = min(stop, self._tokens)
        while place < stop:
            within = place % self._tokens
            index = np.searchsorted(self._reached, within, side="right")
            left = int(self._reached[index]) - within
            begin = int(self._ends[index]) - left
            length = min(left, stop - place)
            yield begin, begin + length
            place += length
