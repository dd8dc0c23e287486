"""Split input files into chunks of whole documents for parallel, resumable processing."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa

from torchtitan_diloco.data.preparing.sources import Sources
from torchtitan_diloco.data.preparing.tables import row_groups

CHUNK_BYTES = 16 << 20
_LINE_END = re.compile(rb"\n")
_BLANK_LINE = re.compile(rb"\n[ \t\r]*\n")


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of a file (see DocumentReader), or None for the whole file. ``bytes`` is the input size, for progress."""

    path: Path
    part: tuple[int, int] | None
    bytes: int


def cut(sources: Sources, chunk_bytes: int = CHUNK_BYTES) -> list[Chunk]:
    """All documents of all files, in order, in chunks of about ``chunk_bytes``.

    Compressed files, JSON arrays, CSV and Arrow are read from the start, so each file is one chunk.
    """
    chunks: list[Chunk] = []
    for path, record in zip(sources.paths, sources.records, strict=True):
        with sources.open(path) as reader:
            kind = None if reader.compression else reader.format
        if kind == "parquet":
            chunks += _cut_parquet(path, record.bytes, chunk_bytes)
        elif kind in ("text", "lines", "jsonl") and record.bytes > chunk_bytes:
            chunks += _cut_text(path, record.bytes, chunk_bytes, _BLANK_LINE if kind == "text" else _LINE_END)
        else:
            chunks.append(Chunk(path, None, record.bytes))
    return chunks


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
    begin, weight, stored = 0, 0, max(1, sum(groups))
    for number, group in enumerate(groups, 1):
        weight += group
        if weight >= chunk_bytes or number == len(groups):
            yield Chunk(path, (begin, number), size * weight // stored)
            begin, weight = number, 0


def workers_for(chunks: list[Chunk], jobs: int | None) -> int:
    """Processes to use: ``jobs``, or as many as this process has cores, but not more than there are chunks."""
    return max(1, min(jobs or len(os.sched_getaffinity(0)), len(chunks)))
