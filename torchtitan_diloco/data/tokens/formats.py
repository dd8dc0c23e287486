"""The layouts of token files. Each is an array of token ids, and they differ in what describes that array.

- Megatron-LM: ``NAME.bin``, with its type and documents in ``NAME.idx``; see ``data.tokens.megatron``.
- datatrove (``TokenizedFile`` in ``pipeline/tokens/tokenizer.py``, 0.10): ``NAME.ds`` holds uint16 or uint32. The optional
  ``NAME.ds.index`` has the end of each document, in tokens, as uint64. The first two lines of the optional
  ``NAME.ds.metadata`` are ``TOKENIZER|BYTES PER TOKEN`` and the token count. ``NAME.ds.loss`` masks the loss.
- OLMo (``load_array_slice`` in OLMo-core's ``data/utils.py``, 3.0; Dolma's ``MemmapWriter``): ``NAME.npy`` is a bare array
  without NumPy's header, so nothing states its type. An optional ``NAME.csv.gz`` has a row ``start,end,...`` per document.
  A file that does have NumPy's header is read as that header says.

All numbers are little-endian.
"""

import csv
import gzip
import hashlib
import os
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from tokenize import TokenError
from typing import Any

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import reading
from torchtitan_diloco.data.manifest import sha256_file
from torchtitan_diloco.data.tokens.listing import SETTING, companions
from torchtitan_diloco.data.tokens.megatron import check_megatron, megatron_files, read_index
from torchtitan_diloco.errors import Absent, UserError

MODULUS = 1 << 32
_GROUP = 256  # ids; runs of zeros are measured in whole groups

_HEAD = 1 << 13  # bytes from which the width of the ids is inferred
_FEWEST = 1 << 8  # bytes that make this inference reliable
_PIECE = 1 << 22  # bytes read at once
_WINDOWS = [(1 << power) + 1 for power in range(9, 18)]
"""datatrove's context shuffler writes whole windows, usually of one of these sizes, which end within documents."""


@dataclass(frozen=True, kw_only=True, slots=True, eq=False)
class TokenFile:
    """An array of ``tokens`` ids of the NumPy type ``dtype``, which starts at byte ``offset`` of ``path``.

    Attributes:
        documents: The number of documents in the file's index. Without an index it is None, and EOS ends a document.
        last: The last id, if there is no index.
        has_length: Whether anything states the array's length, so that truncation shows.
        sha256, index_sha256, largest: Results of `scan`; empty and -1 before it.
        zeros, sums: See `IdStatistics`; empty before `scan`, and in the stamps of releases up to 0.5.0.
    """

    path: Path
    dtype: str
    tokens: int
    offset: int = 0
    documents: int | None = None
    last: int | None = None
    has_length: bool = True
    sha256: str = ""
    index_sha256: str = ""
    largest: int = -1
    zeros: Sequence[int] = ()
    sums: Sequence[int] = ()

    @property
    def width(self) -> int:
        """Bytes per token."""
        return np.dtype(self.dtype).itemsize

    @property
    def size(self) -> int:
        return self.offset + self.tokens * self.width


def index_of(path: Path, has: Callable[[Path], bool] = os.path.lexists) -> Path | None:
    """Return the file from which the reader takes a token file's documents, if there is one."""
    index = companions(path)[0]
    return index if path.suffix == ".bin" or (path.suffix == ".ds" and has(index)) else None


def read_header(path: Path, setting: str = SETTING) -> TokenFile:
    """Describe a token file from a few kilobytes. Raises UserError if it is missing, damaged or truncated."""
    with reading(path, setting):
        if path.suffix == ".bin":
            index = read_index(megatron_files(path, setting)[0], setting=setting, read_ahead=False)
            file = TokenFile(
                path=path, dtype=index.dtype.str, tokens=index.tokens, documents=len(index.documents) - 1
            )
            _require_size(path, file.size, "its index", setting)
            return file
        if not path.is_file():
            raise Absent(f"{setting}: {path} is missing; copy it again")
        return _datatrove(path, setting) if path.suffix == ".ds" else _numpy(path, setting)


def _datatrove(path: Path, setting: str) -> TokenFile:
    size = path.stat().st_size
    head = _head(path)
    index = index_of(path)
    metadata = companions(path)[1]
    documents = tokens = None
    if index is not None:
        documents, rest = divmod(index.stat().st_size, 8)
        if rest:
            raise UserError(f"{setting}: {index} is truncated; copy it again")
        tokens = _id_at(index, "<u8", 8 * (documents - 1)) if documents else 0
    if metadata.exists():
        width, stated = _read_metadata(metadata, setting)
        _require_size(path, stated * width, metadata.name, setting)
    elif len(head) < _FEWEST and tokens:
        width = 4 if size == 4 * tokens else 2
    else:  # the index alone would accept the first half of a file of 4-byte ids
        width = _infer_width(head)
    if tokens is None:
        is_windows = size > 0 and any(size % (window * width) == 0 for window in _WINDOWS)
        return _without_index(path, f"<u{width}", 0, metadata.exists() or is_windows, setting)
    _require_size(path, tokens * width, f"{path.name}.index", setting)
    return TokenFile(path=path, dtype=f"<u{width}", tokens=tokens, documents=documents)


def _read_metadata(path: Path, setting: str) -> tuple[int, int]:
    """Return the bytes per token and the token count."""
    lines = _head(path).split(b"\n")
    width = lines[0].rpartition(b"|")[2].strip()
    if len(lines) < 2 or not lines[1].strip().isdigit() or (b"|" in lines[0] and width not in (b"2", b"4")):
        raise UserError(f"{setting}: {path} is damaged; copy it again")
    return 4 if width == b"4" else 2, int(lines[1])  # early versions of datatrove had only two bytes


def recorded_tokenizer(file: TokenFile) -> str:
    """Return the name of the tokenizer that datatrove has recorded for a file, or ""."""
    if file.path.suffix == ".ds":
        with suppress(OSError):  # the metadata file is optional
            line = _head(companions(file.path)[1]).partition(b"\n")[0]
            return line.rsplit(b"|", 1)[0].decode("utf-8-sig", "replace").strip()
    return ""


def _numpy(path: Path, setting: str) -> TokenFile:
    head = _head(path)
    if not head.startswith(np.lib.format.MAGIC_PREFIX):
        if head and max(head) <= 1:
            raise UserError(
                f"{setting}: {path} begins with zeros and ones only, like a label mask or an unfinished file. Masks are "
                "not applied; to train on every token, select the token files with a glob pattern"
            )
        return _without_index(path, f"<u{_infer_width(head)}", 0, companions(path)[0].exists(), setting)
    with open(path, "rb") as file:
        try:
            is_first = np.lib.format.read_magic(file) == (1, 0)
            parse = np.lib.format.read_array_header_1_0 if is_first else np.lib.format.read_array_header_2_0
            shape, _, dtype = parse(file)
        except (ValueError, SyntaxError, TokenError) as error:
            raise UserError(f"{setting}: the header of {path} is damaged; copy the file again") from error
        offset = file.tell()
    if len(shape) != 1 or dtype.kind not in "iu":
        raise UserError(
            f"{setting}: {path} holds {dtype.name} of shape {shape}, but a token file is a flat array of integers"
        )
    _require_size(path, offset + shape[0] * dtype.itemsize, "its header", setting)
    return _without_index(path, dtype.str, offset, True, setting)


def _without_index(path: Path, dtype: str, offset: int, has_length: bool, setting: str) -> TokenFile:
    size = path.stat().st_size
    width = np.dtype(dtype).itemsize
    tokens, rest = divmod(size - offset, width)
    if rest or not (tokens or has_length):
        raise UserError(
            f"{setting}: {path} has {size} bytes for ids of {width}: it is truncated; copy it again"
        )
    last = _id_at(path, dtype, size - width) if tokens else None
    return TokenFile(path=path, dtype=dtype, tokens=tokens, offset=offset, last=last, has_length=has_length)


def _infer_width(head: bytes) -> int:
    """Return the bytes per id of a bare array.

    Vocabularies have fewer than 2**20 entries, so the upper half of a 4-byte id is below 16. In an array of 2-byte ids,
    the second of a pair is as large as the first.
    """
    pairs = np.frombuffer(head, "<u2", len(head) // 4 * 2).reshape(-1, 2)
    large = pairs[(pairs >= 16).any(axis=1)]
    if not len(pairs) or (np.mean(large[:, 1] >= 16) > 0.1 if len(large) else pairs[:, 1].any()):
        return 2
    return 8 if len(pairs) > 1 and not pairs[1::2].any() else 4


def _head(path: Path) -> bytes:
    with open(path, "rb") as file:
        return file.read(_HEAD)


def _id_at(path: Path, dtype: str, offset: int) -> int:
    return int(np.fromfile(path, dtype, 1, offset=offset)[0])


def _require_size(path: Path, expected: int, witness: str, setting: str) -> None:
    if (size := path.stat().st_size) != expected:
        raise UserError(f"{setting}: {path} has {size} bytes, {witness} expects {expected}; copy both again")


def require_consistent(files: Sequence[TokenFile], setting: str = SETTING) -> None:
    """Raise UserError naming a file that differs from most others in its width, its index or its last token."""
    files = [file for file in files if file.tokens]
    widths = [width for width, _ in Counter(file.width for file in files).most_common()]
    if len(widths) > 1:
        odd, common = (next(file for file in files if file.width == widths[i]) for i in (-1, 0))
        raise UserError(
            f"{setting}: {odd.path} has {odd.width} bytes per token, but {common.path} has {common.width}; one "
            "source needs one tokenizer and one token width"
        )
    bare = [file for file in files if file.documents is None]
    if bare and len(bare) < len(files):
        raise Absent(f"{setting}: {companions(bare[0].path)[0]} is missing; copy it again")
    for usual, count in Counter(file.last for file in bare).most_common(1):
        for file in bare if 2 * count > len(bare) else ():
            if file.last != usual and not file.has_length:
                raise truncated(file, usual, setting)


def truncated(file: TokenFile, end_id: int | None, setting: str) -> UserError:
    return UserError(
        f"{setting}: {file.path} does not end with the id {end_id} that ends documents, so it is truncated; copy it "
        "again, or run `data verify` with --accept if the file was cut on purpose"
    )


class IdStatistics:
    """Statistics of a file's ids, from the pass that hashes it. All pieces but the last must have a multiple of 256 ids.

    Attributes:
        zeros: The position and the length of the longest run of zeros, in ids.
        sums: The sums of the ids and of their squares, modulo `MODULUS`. However a text is shuffled or divided into
            files, they add up to the same values.
    """

    def __init__(self) -> None:
        self.zeros = [0, 0]
        self.sums = [0, 0]
        self._count = 0
        self._run_start = 0  # of the zeros at the end of the pieces so far

    def add(self, ids: npt.NDArray[np.integer]) -> None:
        wide = ids.astype(np.uint32, copy=False)
        for power, values in enumerate((wide, wide * wide)):
            self.sums[power] = (self.sums[power] + int(values.sum(dtype=np.uint32))) % MODULUS
        groups = np.arange(0, len(ids), _GROUP)
        filled = self._count + groups[np.maximum.reduceat(ids, groups) > 0]
        self._count += len(ids)
        starts = np.append(self._run_start, filled + _GROUP)
        lengths = np.append(filled, self._count) - starts
        self._run_start = int(starts[-1])
        if lengths.max() > self.zeros[1]:
            self.zeros = [int(starts[lengths.argmax()]), int(lengths.max())]


def scan(file: TokenFile, setting: str = SETTING) -> dict[str, Any]:
    """Read a token file and its companions in full. Raises UserError unless they agree.

    Returns:
        The SHA-256 of the index (``idx``; "" without one) and of the tokens (``bin``), the ``largest`` id, and the
        ``zeros`` and ``sums`` of `IdStatistics`.
    """
    path = file.path
    index = index_of(file.path)
    with reading(path, setting):
        if path.suffix == ".bin":
            check_megatron(path, setting=setting)
        elif path.suffix == ".ds":
            _check_datatrove(path, index, setting)
        elif (table := companions(path)[0]).exists():
            _require_size(path, file.offset + _last_end(table, setting) * file.width, table.name, setting)
        statistics = IdStatistics()
        sha256, largest = _scan_ids(path, file.dtype, file.offset, setting, statistics)
        return {
            "idx": sha256_file(index) if index else "",
            "bin": sha256,
            "largest": largest,
            "zeros": statistics.zeros,
            "sums": statistics.sums,
        }


def _scan_ids(
    path: Path, dtype: str, offset: int, setting: str, statistics: IdStatistics | None = None
) -> tuple[str, int]:
    """Return a file's SHA-256 and its largest id, or -1 without tokens. Raises UserError for a negative id."""
    largest = -1
    with reading(path, setting), open(path, "rb") as file:
        hashed = hashlib.sha256(file.read(offset))
        while piece := file.read(_PIECE):
            hashed.update(piece)
            ids = np.frombuffer(piece, dtype, len(piece) // np.dtype(dtype).itemsize)
            largest = max(largest, int(ids.max(initial=0)))
            if ids.dtype.kind == "i" and int(ids.min(initial=0)) < 0:
                raise UserError(f"{setting}: {path} holds negative token ids; it is damaged, copy it again")
            if statistics is not None:
                statistics.add(ids)
    return hashed.hexdigest(), largest


def _check_datatrove(path: Path, index: Path | None, setting: str) -> None:
    previous = 0
    for piece in _pieces(index) if index else ():
        ends = np.frombuffer(piece, "<i8")
        if (np.diff(ends, prepend=previous) < 0).any():
            raise UserError(f"{setting}: {index} is damaged: its documents are not in order; copy it again")
        previous = int(ends[-1])
    mask = companions(path)[2]
    if mask.exists() and any(b"\0" in piece for piece in _pieces(mask)):
        raise UserError(
            f"{setting}: {mask} excludes tokens from the loss, and such masks are not applied; move the file away to "
            "train on every token"
        )


def _pieces(path: Path) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while piece := file.read(_PIECE):
            yield piece


def listed_documents(file: TokenFile, tokens: int) -> int | None:
    """Count the documents that begin in a file's first ``tokens``, by Dolma's table; None without one."""
    table = companions(file.path)[0]
    if file.path.suffix != ".npy" or not table.exists():
        return None
    with reading(table, SETTING), _table_rows(table, SETTING) as rows:
        return sum(1 for _ in takewhile(lambda row: int(row[0]) < tokens, rows))


def _last_end(table: Path, setting: str) -> int:
    """Return the token count in Dolma's table of documents."""
    with _table_rows(table, setting) as rows:
        last = deque(rows, maxlen=1)
        return int(last[0][1]) if last else 0


@contextmanager
def _table_rows(table: Path, setting: str) -> Iterator[Iterator[list[str]]]:
    try:
        with gzip.open(table, "rt", encoding="latin-1", newline="") as file:
            yield filter(None, csv.reader(file))
    except (gzip.BadGzipFile, EOFError, zlib.error, csv.Error, ValueError, IndexError) as error:
        raise UserError(f"{setting}: {table} is damaged ({error}); copy it again") from error
