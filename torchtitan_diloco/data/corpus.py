"""Random access to corpora through read-only memory maps: only the pages in use are read, and only the rows are copied.

Arrow's memory maps ask the kernel to read ahead every buffer that they return. Python's ``mmap`` keeps a file descriptor
per map, and a terabyte corpus has about as many files as the usual descriptor limit. Hence the direct calls to libc.
"""

import ctypes
import mmap
import os
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from torchtitan_diloco.data.manifest import Manifest, load_manifest
from torchtitan_diloco.errors import Absent, UserError, os_reason

_libc = ctypes.CDLL(None, use_errno=True)
_REGION = (ctypes.c_void_p, ctypes.c_size_t)
_libc.mmap.argtypes = (*_REGION, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_libc.mmap.restype = ctypes.c_void_p
_libc.madvise.argtypes = (*_REGION, ctypes.c_int)
_libc.munmap.argtypes = _REGION
_MAP_FAILED = ctypes.c_void_p(-1).value

MAPPED_FILES = 1 << 14
"""Files of all corpora that a process keeps mapped. Each takes up to two of the 65,530 maps that Linux allows by default."""


class Sequences(NamedTuple):
    """B sequences of length L as the model takes them, all int64 of shape [B, L]."""

    inputs: npt.NDArray[np.int64]
    positions: npt.NDArray[np.int64]
    """From 0 at the start of each document and of each sequence."""
    labels: npt.NDArray[np.int64]


class Samples(Protocol):
    """Any corpus: numbered sequences of equal length. ``digest`` is equal on two machines exactly when they are."""

    @property
    def digest(self) -> str: ...

    @property
    def vocab_size(self) -> int: ...

    def __len__(self) -> int: ...

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences: ...


def check_ids(ids: npt.NDArray[np.int64], count: int) -> None:
    """Raise IndexError unless all ids are those of ``count`` sequences."""
    if ids.size and not 0 <= int(ids.min()) <= int(ids.max()) < count:
        raise IndexError(f"sequence ids must be in [0, {count})")


def read_mixed(
    parts: Sequence[Samples], part: npt.NDArray[np.int64], ids: npt.NDArray[np.int64]
) -> Sequences:
    """Read a batch whose row i is sequence ``ids[i]`` of ``parts[part[i]]``."""
    groups = [parts[index].read(ids[part == index]) for index in np.unique(part)]
    if len(groups) == 1:
        return groups[0]
    rows = np.argsort(np.argsort(part, kind="stable"))  # undoes the grouping
    return Sequences(*(np.concatenate(arrays)[rows] for arrays in zip(*groups, strict=True)))


def map_file(path: Path) -> npt.NDArray[np.uint8]:
    """Map a file without read-ahead. The map lasts as long as any view of the result. Raises OSError."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if not size:
            return np.empty(0, np.uint8)
        address = _libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), 0)
    if address == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(path))
    _libc.madvise(address, size, mmap.MADV_RANDOM)
    memory = (ctypes.c_uint8 * size).from_address(address)
    weakref.finalize(memory, _libc.munmap, address, size).atexit = False  # threads may read until exit
    return np.frombuffer(memoryview(memory).toreadonly(), np.uint8)


def map_unchanged(path: Path, size: int, setting: str) -> npt.NDArray[np.uint8]:
    """Map a file of a corpus that was opened earlier. Raises UserError unless it still has ``size`` bytes."""
    with reading(path, setting):
        data = map_file(path)
    if len(data) != size:
        raise Absent(
            f"{setting}: {path} had {size} bytes when it was opened and now has {len(data)}; copy it again"
        )
    return data


@lru_cache(maxsize=MAPPED_FILES)
def on_demand(map_one: Callable[[Any], Any], file: Hashable) -> Any:
    """Return ``map_one(file)``, which is kept until `MAPPED_FILES` other files have been used."""
    return map_one(file)


@contextmanager
def reading(path: Path, setting: str) -> Iterator[None]:
    """Turn an OSError into a UserError that names the file."""
    try:
        yield
    except FileNotFoundError as error:
        raise Absent(f"{setting}: {error.filename or path} is missing; copy it again") from error
    except OSError as error:
        raise UserError(f"{setting}: cannot read {error.filename or path}: {os_reason(error)}") from error


def prefetch(view: npt.NDArray[np.generic]) -> None:
    """Start reading a contiguous view of a map in one request, instead of one page fault at a time."""
    address = view.ctypes.data
    padding = address % mmap.PAGESIZE
    _libc.madvise(address - padding, view.nbytes + padding, mmap.MADV_WILLNEED)


def copied[Scalar: np.generic](view: npt.NDArray[Scalar]) -> npt.NDArray[Scalar]:
    """Copy a contiguous view of a map. NumPy would keep the interpreter lock while a small view waits for the disk."""
    values = np.empty_like(view)
    ctypes.memmove(values.ctypes.data, view.ctypes.data, view.nbytes)
    return values


class _Batch(NamedTuple):
    """Location of a record batch: its file's number, its row count, and the byte offsets of ``packing.Block``'s arrays."""

    file: int
    rows: int
    tokens: int
    start_offsets: int
    start_columns: int


class Corpus:
    """The sequences 0 .. len - 1 of a corpus folder, in the order of its documents.

    Opening reads the header of each record batch, or no data file at all if given the ``layout`` of an earlier instance.
    With its ``first_rows`` as well, the layout is not read either. A data file is mapped when a sample needs it.
    Raises UserError naming `setting` when the folder is not a whole prepared corpus.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        setting: str = "data.sources.path",
        layout: npt.ArrayLike | None = None,
        first_rows: npt.NDArray[np.int64] | None = None,
    ) -> None:
        self.path = Path(path)
        self.manifest: Manifest = load_manifest(path, setting=setting)
        self._setting = setting
        self._folder = self.path.absolute()  # the working directory may change before a file is mapped
        self._files = [record for record in self.manifest.files if record.name.endswith(".arrow")]
        if layout is None:
            layout = np.fromiter(self._scan(), np.dtype((np.int64, len(_Batch._fields))))
        self.layout = np.asarray(layout, np.int64).reshape(-1, len(_Batch._fields))
        """One row per record batch, with the fields of `_Batch`."""
        if first_rows is None:
            first_rows = np.append(0, self.layout[:, _Batch._fields.index("rows")].cumsum())
        self.first_rows = first_rows
        """The id of each record batch's first sequence, and then the number of sequences."""
        if self.first_rows[-1] != len(self):
            raise UserError(
                f"{setting}: {self.path} holds {self.first_rows[-1]} sequences, its manifest lists {len(self)}; "
                "remove it and prepare it again"
            )

    def __len__(self) -> int:
        return self.manifest.counts.sequences

    @property
    def digest(self) -> str:
        return self.manifest.digest

    @property
    def vocab_size(self) -> int:
        return self.manifest.tokenizer.vocab_size

    def rows_by_file(self) -> dict[str, int]:
        """Return the number of sequences in each data file."""
        counts = np.bincount(self.layout[:, 0], np.diff(self.first_rows), len(self._files))
        return {record.name: int(count) for record, count in zip(self._files, counts, strict=True)}

    def _scan(self) -> Iterator[_Batch]:
        for number, record in enumerate(self._files):
            path = self.path / record.name
            with reading(path, self._setting):
                whole = pa.py_buffer(map_file(path))
            try:
                batches = list(pa.ipc.open_stream(whole))
            except (OSError, pa.ArrowException) as error:  # Arrow reports a short buffer as an OSError
                raise UserError(
                    f"{self._setting}: {path} is damaged ({error}); copy it from another site, or prepare it again"
                ) from error
            for batch in batches:
                tokens, starts = batch.columns
                buffers = [array.buffers()[1] for array in (tokens.values, starts, starts.values)]
                # An empty buffer does not point into the file.
                offsets = [buffer.address - whole.address if buffer else 0 for buffer in buffers]
                yield _Batch(number, len(batch), *offsets)

    def _map(self, number: int) -> npt.NDArray[np.uint8]:
        record = self._files[number]
        return map_unchanged(self._folder / record.name, record.bytes, self._setting)

    def _tokens(self, batch: _Batch, row: int) -> npt.NDArray[np.unsignedinteger]:
        dtype, width = np.dtype(self.manifest.dtype), self.manifest.seq_len + 1
        return np.frombuffer(
            on_demand(self._map, batch.file), dtype, width, batch.tokens + row * width * dtype.itemsize
        )

    def _document_starts(self, batch: _Batch, row: int) -> npt.NDArray[np.uint32]:
        file = on_demand(self._map, batch.file)
        begin, end = copied(np.frombuffer(file, np.int32, 2, batch.start_offsets + 4 * row)).tolist()
        return copied(np.frombuffer(file, np.uint32, end - begin, batch.start_columns + 4 * begin))

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        """The sequences with these ids ([B], any order). Raises IndexError for an id that is not there."""
        check_ids(ids, len(self))
        length = self.manifest.seq_len
        tokens = np.empty((ids.size, length + 1), dtype=np.int64)
        document_start = np.zeros((ids.size, length), dtype=np.int64)
        numbers = np.searchsorted(self.first_rows, ids, side="right") - 1
        rows = ids - self.first_rows[numbers]
        places = list(zip(map(_Batch._make, self.layout[numbers].tolist()), rows.tolist(), strict=True))
        for batch, row in places:
            if not (0 <= row < batch.rows and batch.tokens and batch.start_offsets):
                raise UserError(
                    f"{self._setting}: the stored layout of {self.path} is damaged; `torchtitan-diloco data verify` "
                    "writes it again"
                )
            prefetch(self._tokens(batch, row))
        for i, (batch, row) in enumerate(places):
            tokens[i] = self._tokens(batch, row)
            columns = self._document_starts(batch, row)
            document_start[i, columns] = columns
        inputs, labels = tokens[:, :-1], tokens[:, 1:].copy()
        # The input before a document's first is the last of the document before, which predicts EOS.
        label_rows, label_columns = np.nonzero(document_start)
        labels[label_rows, label_columns - 1] = self.manifest.tokenizer.eos_id
        np.maximum.accumulate(document_start, axis=1, out=document_start)
        positions = np.arange(length) - document_start
        return Sequences(np.ascontiguousarray(inputs), positions, labels)


def first_tokens(path: Path, manifest: Manifest) -> list[int]:
    """Return the first row of a corpus without opening the rest; empty if it cannot be read."""
    try:
        batch = pa.ipc.open_stream(pa.py_buffer(map_file(path / manifest.files[0].name))).read_next_batch()
    except (OSError, StopIteration, pa.ArrowException):
        return []
    return list(batch.column(0)[0].as_py())
