"""Read a prepared corpus in longer sequences, so that a phase with a longer context needs no second corpus."""

import hashlib

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import Corpus, Sequences, check_ids
from torchtitan_diloco.errors import UserError


def joined_digest(digest: str, rows: int) -> str:
    """Return the digest of a corpus whose sequences each join this many rows."""
    return digest if rows == 1 else hashlib.sha256(f"{digest} in {rows} rows".encode()).hexdigest()


class JoinedRows:
    """A corpus whose sequences of ``seq_len`` tokens each consist of consecutive rows of ``rows``.

    The rows cut one stream of documents (see ``packing``), so these are the sequences that `data prepare` would make.
    Raises UserError if there are too few rows for one.
    """

    def __init__(self, rows: Corpus, seq_len: int) -> None:
        self.manifest = rows.manifest
        self.vocab_size = rows.vocab_size
        self.seq_len = seq_len
        self.predictions = len(rows) * rows.manifest.seq_len
        self.dropped = rows.manifest.counts.dropped_tokens
        self._rows = rows
        self._count = seq_len // rows.manifest.seq_len
        self.digest = joined_digest(rows.digest, self._count)
        if not len(self):
            raise UserError(
                f"data.sources.path: {rows.path} has fewer tokens than one sequence of training.seq_len {seq_len}; "
                "remove that source"
            )

    def __len__(self) -> int:
        return len(self._rows) // self._count

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        check_ids(ids, len(self))
        return self._join(ids * self._count, self._count)

    def read_span(self, begin: int, end: int) -> Sequences:
        """See `Text`."""
        width = self.manifest.seq_len
        first, offset = divmod(begin, width)
        rows = self._join(np.array([first]), -(-end // width) - first)
        inputs, positions, labels = (array[:, offset : offset + end - begin] for array in rows)
        return Sequences(inputs, np.minimum(positions, np.arange(end - begin)), labels)

    def _join(self, first_rows: npt.NDArray[np.int64], count: int) -> Sequences:
        """Return a sequence of ``count`` rows from each of the ``first_rows`` on."""
        width = self.manifest.seq_len
        rows = self._rows.read((first_rows[:, None] + np.arange(count)).ravel())
        inputs, positions, labels = (array.reshape(len(first_rows), count * width) for array in rows)
        is_start = positions == 0
        # Positions restart in every row, but a document begins there only if the previous one has predicted its end.
        seams = np.arange(1, count) * width
        is_start[:, seams] = labels[:, seams - 1] == self.manifest.tokenizer.eos_id
        columns = np.arange(count * width)
        return Sequences(inputs, columns - np.maximum.accumulate(columns * is_start, axis=1), labels)
