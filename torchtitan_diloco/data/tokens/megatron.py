"""Megatron-LM corpora: ``NAME.bin`` (tokens) and ``NAME.idx`` (documents), memory-mapped.

The index ("MMIDIDX", version 1; ``megatron/core/datasets/indexed_dataset.py`` of Megatron-LM, ``_IndexWriter``), all
little-endian: magic of 9 bytes, version uint64, dtype code uint8, number of sequences S uint64, number of documents D + 1
uint64, then S lengths in tokens int32, S offsets in bytes int64, D + 1 indexes of each document's first sequence int64. (A
multimodal corpus has S modes int8 after them.)
"""

import os
import struct
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.corpus import map_file
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.errors import Absent, UserError, os_reason

MAGIC = b"MMIDIDX\x00\x00"
HEADER = struct.Struct("<9sQBQQ")
DTYPES: dict[int, type[np.generic]] = {
    1: np.uint8, 2: np.int8, 3: np.int16, 4: np.int32, 5: np.int64, 6: np.float64, 7: np.float32, 8: np.uint16,
}  # fmt: skip
_SUFFIXES = (".bin", ".idx")
_SCANNED = 1 << 22  # sequences scanned at once


def is_megatron(path: str | Path) -> bool:
    """Whether a source's path means a Megatron corpus: its .bin, its .idx, or their prefix unless that is a corpus too."""
    if Path(path).suffix in _SUFFIXES:
        return True
    return any(os.path.isfile(f"{path}{end}") for end in _SUFFIXES) and not os.path.isfile(
        Path(path, FILE_NAME)
    )


def megatron_paths(path: Path) -> tuple[Path, Path]:
    """Return the .idx and the .bin that a path names. A prefix may contain dots."""
    prefix = path.with_suffix("") if path.suffix in _SUFFIXES else path
    return Path(f"{prefix}.idx"), Path(f"{prefix}.bin")


@dataclass(frozen=True, slots=True)
class Index:
    """Contents of an .idx: length and offset (bytes) of each sequence [S], and first sequence of each document [D + 1]."""

    dtype: np.dtype[np.generic]
    lengths: npt.NDArray[np.int32]
    begins: npt.NDArray[np.int64]
    documents: npt.NDArray[np.int64]

    @property
    def tokens(self) -> int:
        """Token count, from the end of the last sequence; ``check_index`` verifies it against the lengths."""
        if not len(self.lengths):
            return 0
        return int(self.begins[-1]) // self.dtype.itemsize + int(self.lengths[-1])


def read_index(path: Path, *, setting: str = "data.sources.path", read_ahead: bool = True) -> Index:
    """Map an .idx. Raises UserError naming ``setting`` when it cannot be read, or has another format or size."""
    try:
        with open(path, "rb") as file:
            head = file.read(HEADER.size)
            size = os.fstat(file.fileno()).st_size
    except OSError as error:
        raise UserError(f"{setting}: cannot read {path}: {os_reason(error)}") from error
    if len(head) < HEADER.size or not head.startswith(MAGIC):
        raise UserError(
            f"{setting}: {path} is not the index of a Megatron corpus (it does not begin with MMIDIDX)"
        )
    _, version, code, sequences, documents = HEADER.unpack(head)
    if version != 1:
        raise UserError(f"{setting}: {path} has index version {version}; version 1 can be read")
    kind = DTYPES.get(code)
    if kind is None or not np.issubdtype(kind, np.integer):
        raise UserError(f"{setting}: {path} has tokens of type code {code}, which are not integers")
    plain = HEADER.size + 12 * sequences + 8 * documents
    if size not in (plain, plain + sequences) or documents < 1:
        raise UserError(f"{setting}: {path} has {size} bytes instead of {plain}: it is damaged or truncated")
    mapped = np.memmap(path, np.uint8, "r") if read_ahead else map_file(path)
    lengths = np.frombuffer(mapped, "<i4", sequences, HEADER.size)
    begins = np.frombuffer(mapped, "<i8", sequences, HEADER.size + 4 * sequences)
    starts = np.frombuffer(mapped, "<i8", documents, HEADER.size + 12 * sequences)
    return Index(np.dtype(kind).newbyteorder("<"), lengths, begins, starts)


def check_index(index: Index, path: Path, bin_bytes: int, *, setting: str = "data.sources.path") -> None:
    """Read the whole index. Raises UserError unless its sequences are contiguous and fill the .bin exactly."""
    item, expected = index.dtype.itemsize, 0
    for first in range(0, len(index.lengths), _SCANNED):
        lengths = index.lengths[first : first + _SCANNED].astype(np.int64)
        begins = expected + np.concatenate([[0], np.cumsum(lengths * item)])
        if lengths.min(initial=0) < 0 or not np.array_equal(
            begins[:-1], index.begins[first : first + _SCANNED]
        ):
            raise UserError(f"{setting}: {path} is damaged: its sequences are not contiguous")
        expected = int(begins[-1])
    starts = index.documents
    if starts[0] != 0 or starts[-1] != len(index.lengths) or bool((np.diff(starts) < 0).any()):
        raise UserError(f"{setting}: {path} is damaged: its documents do not cover its sequences")
    if bin_bytes != expected:
        raise UserError(
            f"{setting}: {path.with_suffix('.bin')} has {bin_bytes} bytes, its index expects {expected}; copy both again"
        )


def megatron_files(path: Path, setting: str) -> tuple[Path, Path]:
    """Return a corpus's .idx and .bin. Raises UserError naming ``setting`` if one is missing."""
    idx, tokens = megatron_paths(path)
    for file in (idx, tokens):
        if not file.is_file():
            raise Absent(
                f"{setting}: there is no {file}; a Megatron corpus is a .bin and an .idx of one name"
            )
    return idx, tokens


def check_megatron(path: Path, *, setting: str = "data.sources.path") -> Index:
    """Return a corpus's index. Raises UserError naming ``setting`` if the .bin or .idx is missing or they mismatch."""
    idx, tokens = megatron_files(path, setting)
    index = read_index(idx, setting=setting)
    check_index(index, idx, tokens.stat().st_size, setting=setting)
    return index
