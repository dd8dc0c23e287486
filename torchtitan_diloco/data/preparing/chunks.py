"""Cut large input files into chunks and group small ones, so that the work is parallel and resumable."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa

from torchtitan_diloco.data.preparing.documents import DocumentReader, row_groups
from torchtitan_diloco.data.preparing.formats import Format

CHUNK_BYTES = 16 << 20
_SMALL = 16
"""A chunk is small if so many fit into a full one."""
_MOST_FILES = 4096  # of a group
_LINE_END = re.compile(rb"\n")
_BLANK_LINE = re.compile(rb"\n[ \t\r]*\n")


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of a file (see DocumentReader), or None for the whole file. ``bytes`` is the input size, for progress."""

    path: Path
    part: tuple[int, int] | None
    bytes: int


Group = Sequence[Chunk]
"""Consecutive chunks that are tokenized together."""
Opener = Callable[..., DocumentReader]
"""`DocumentReader` with the options of a corpus."""


@dataclass(slots=True)
class Survey:
    """What the start of each input file shows.

    Attributes:
        chunks: All files in order, in chunks of whole documents.
        formats: The number of files of each format and compression.
        empty: The files without documents, such as a failed download leaves. An empty __init__.py does not count.
    """

    chunks: list[Chunk] = field(default_factory=list)
    formats: Counter[str] = field(default_factory=Counter)
    empty: list[Path] = field(default_factory=list)


def survey(files: Sequence[Chunk], opener: Opener, chunk_bytes: int) -> Survey:
    """Open each file once, and cut it into chunks of about ``chunk_bytes``. Raises UserError for an unsupported file.

    Compressed files, JSON arrays, CSV and Arrow are read from the start, so each is one chunk.
    """
    found = Survey()
    for file in files:
        with opener(file.path) as reader:
            found.formats[
                f"{reader.format} ({reader.compression})" if reader.compression else reader.format
            ] += 1
            if reader.format != "file" and next(reader.pieces(), None) is None:
                found.empty.append(file.path)
            found.chunks += _cut(file, None if reader.compression else reader.format, chunk_bytes)
    return found


def _cut(file: Chunk, kind: Format | None, chunk_bytes: int) -> Iterator[Chunk]:
    if kind == "parquet":
        yield from _cut_parquet(file.path, file.bytes, chunk_bytes)
    elif kind in ("text", "lines", "jsonl") and file.bytes > chunk_bytes:
        yield from _cut_text(file.path, file.bytes, chunk_bytes, _BLANK_LINE if kind == "text" else _LINE_END)
    else:
        yield file


def _cut_text(path: Path, size: int, chunk_bytes: int, separator: re.Pattern[bytes]) -> Iterator[Chunk]:
    with open(path, "rb") as file:
        begin = 0
        while begin < size:
            end = min(size, _next_border(file, begin + chunk_bytes, separator))
            yield Chunk(path, (begin, end), end - begin)
            begin = end


def _next_border(file: BinaryIO, offset: int, separator: re.Pattern[bytes]) -> int:
    """Return the end of a separator after ``offset``. Missing one that spans two blocks only lengthens the chunk."""
    file.seek(offset)
    while block := file.read(1 << 16):
        if found := separator.search(block):
            return offset + found.end()
        offset += len(block)
    return offset


def _cut_parquet(path: Path, size: int, chunk_bytes: int) -> Iterator[Chunk]:
    try:
        groups = row_groups(path)
    except (pa.ArrowException, OSError):
        yield Chunk(path, None, size)  # the reader reports the error
        return
    begin = 0
    weight = 0
    stored = max(1, sum(groups))
    for number, group in enumerate(groups, 1):
        weight += group
        if weight >= chunk_bytes or number == len(groups):
            yield Chunk(path, (begin, number), size * weight // stored)
            begin = number
            weight = 0


def group_small(chunks: Sequence[Chunk], chunk_bytes: int) -> list[Group]:
    """Join runs of small chunks into groups of up to a quarter of ``chunk_bytes``. Any other chunk stays alone."""
    groups: list[list[Chunk]] = []
    room = 0
    for chunk in chunks:
        is_small = chunk.bytes < chunk_bytes // _SMALL
        if not is_small or chunk.bytes >= room or len(groups[-1]) == _MOST_FILES:
            groups.append([])
            room = chunk_bytes // 4 if is_small else 0
        groups[-1].append(chunk)
        room -= chunk.bytes
    return list(groups)


class GroupReader:
    """Reads chunks as one text, so that a batch of the tokenizer can span files.

    ``on_bad`` gets the index of a malformed row's chunk, the row's line in that chunk, and the problem.

    Attributes:
        skipped: The null or empty records so far.
    """

    def __init__(self, group: Group, opener: Opener, on_bad: Callable[[int, int, str], None]) -> None:
        self._group = group
        self._opener = opener
        self._on_bad = on_bad
        self._reader: DocumentReader | None = None
        self._finished = 0
        self.skipped = 0

    @property
    def bytes_read(self) -> int:
        """Bytes of the files as stored, if the chunks are whole files."""
        return self._finished + (self._reader.bytes_read if self._reader else 0)

    @property
    def is_table(self) -> bool:
        """Whether the current chunk is from a table."""
        return self._reader is not None and self._reader.is_table

    def pieces(self) -> Iterator[str]:
        """See `DocumentReader.pieces`."""
        for index, chunk in enumerate(self._group):
            with self._opener(chunk.path, part=chunk.part, on_bad=partial(self._on_bad, index)) as reader:
                self._reader = reader
                yield from reader.pieces()
            self._reader = None
            self._finished += chunk.bytes
            self.skipped += reader.skipped
