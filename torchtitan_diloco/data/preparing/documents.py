"""Stream the documents of one input file, or of a part of it."""

import codecs
import io
import json
import os
import re
import shlex
import sys
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from torchtitan_diloco.data.manifest import DATASET_STATE
from torchtitan_diloco.data.preparing import parsers
from torchtitan_diloco.data.preparing.formats import (
    DELIMITERS,
    HEAD_BYTES,
    READ_ERRORS,
    TEXT_KEY,
    BadInput,
    BrokenFile,
    Format,
    OnBadRow,
    decompressed,
    detect_compression,
    detect_format,
    format_suffix,
    reject_row,
)
from torchtitan_diloco.errors import UserError, os_reason

NOTEBOOK_SUFFIX = ".ipynb"
_EMBEDDED_PICTURE = re.compile(r"(?<=;base64,)[A-Za-z0-9+/=]+")
"""The content of a data URL, which is how Colab stores a picture in a Markdown cell."""
_NOTEBOOK_REMEDY = "repair it, or select the other files with a quoted glob pattern"

_TEXT_TYPES = ("string", "large_string", "string_view", "binary", "large_binary", "binary_view", "null")
_ROWS = 1024  # of a table, read at once


class DocumentReader:
    """The non-empty documents of one file, in file order; a context manager. docs/reference/data.md has the formats.

    Args:
        text_key: JSON key or table column that holds the text.
        setting: Name of the file's setting in error messages.
        part: Bytes [begin, end) of a text or JSONL file (see ``sources.Chunk``), or row groups of a Parquet file.
        input_format: Overrides format detection.
        on_bad: Lets the caller skip malformed rows. Lines count from the start of ``part``, table rows from the file's.

    Raises UserError, naming the file and line, when the file cannot be read.
    """

    def __init__(
        self,
        path: Path,
        *,
        text_key: str = "text",
        setting: str = "input",
        part: tuple[int, int] | None = None,
        input_format: Format = "auto",
        on_bad: OnBadRow | None = None,
    ) -> None:
        self._path = path
        self._text_key = text_key
        self._setting = setting
        self._part = part
        self._requested = input_format
        self._on_bad = on_bad
        self.skipped = 0
        """Records read so far whose text was null or empty."""
        try:
            self._raw = open(path, "rb")  # noqa: SIM115 - closed by __exit__
            self.compression = detect_compression(self._raw.peek(16), path)
        except OSError as error:
            raise UserError(f"{setting}: cannot read {path}: {os_reason(error)}") from error
        self._stream = decompressed(self._raw, self.compression)

    def __enter__(self) -> "DocumentReader":
        return self

    def __exit__(self, *_: object) -> None:
        self._stream.close()
        self._raw.close()

    @cached_property
    def format(self) -> Format:
        """The requested or detected format."""
        try:
            return detect_format(self._head(), self._path, self._text_key, self._requested)
        except BadInput as error:
            raise self._error(error.line, str(error)) from error
        except READ_ERRORS as error:
            raise self._error(1, self._unreadable(error)) from error

    def _head(self) -> bytes:
        """Return the start of the decompressed contents, without moving the stream."""
        if not self.compression:
            return os.pread(self._raw.fileno(), HEAD_BYTES, 0)
        with open(self._path, "rb") as file, decompressed(file, self.compression) as stream:
            return stream.read(HEAD_BYTES)

    @property
    def is_table(self) -> bool:
        return self.format in ("parquet", "arrow")

    @property
    def is_jsonl(self) -> bool:
        return self.format == "jsonl"

    @property
    def bytes_read(self) -> int:
        """Bytes of the file (as stored) that have been read so far."""
        return self._raw.tell()

    def __iter__(self) -> Iterator[str]:
        held = []
        for piece in self.pieces():
            held.append(piece)
            if not isinstance(piece, parsers.Unfinished):
                yield "".join(held)
                held = []

    def pieces(self) -> Iterator[str]:
        """Yield the documents, with long ones of a text file in `Unfinished` pieces to bound memory."""
        try:
            if self.format == "file":
                lines = self._lines(parsers.PIECE_CHARACTERS)
                if format_suffix(self._path) == NOTEBOOK_SUFFIX:
                    lines = _cell_texts("".join(lines))
                yield from parsers.whole_text(lines)
                return
            if self.format in ("text", "lines"):
                lines = self._lines(parsers.PIECE_CHARACTERS)
                yield from parsers.plain_texts(lines, per_line=self.format == "lines")
                return
            for text in self._records():
                if text and not text.isspace():
                    yield text
                else:
                    self.skipped += 1
        except BadInput as error:
            raise self._error(error.line, str(error)) from error

    def _records(self) -> Iterator[str | None]:
        key, on_bad = self._text_key, self._on_bad or reject_row
        if self.is_table:
            if self.compression:
                raise BadInput(1, f"{self.format} inside {self.compression}; decompress the file first")
            return _table_texts(
                self._raw, self._path, key, self._setting, self._part, self.format, self._on_bad
            )
        if self.is_jsonl:
            return parsers.jsonl_texts(self._lines(errors="surrogateescape"), key, on_bad)
        if self.format == "json":
            return parsers.json_texts(self._lines(parsers.PIECE_CHARACTERS), key, on_bad)
        delimiters = DELIMITERS if self.format == "csv" else "\t"
        quoted = self.format != "tsv-unquoted"
        return parsers.csv_texts(self._csv_lines(), key, delimiters, quoted=quoted, on_bad=on_bad)

    def _csv_lines(self) -> Iterator[str]:
        """Yield lines that end with LF, CRLF or CR."""
        # An attribute, because a wrapper closes its file when it is collected.
        self._text = io.TextIOWrapper(self._stream, "utf-8-sig", "surrogateescape", newline="")
        number = 1
        try:
            while line := self._text.readline(parsers.MAX_RECORD + 1):
                if len(line) > parsers.MAX_RECORD:
                    raise BadInput(number, parsers.TOO_LARGE)
                yield line
                number += 1
        except READ_ERRORS as error:
            raise BadInput(number, self._unreadable(error)) from error

    def _lines(self, limit: int = -1, errors: str = "strict") -> Iterator[str]:
        """Yield lines with their terminators, in strings of about ``limit`` bytes at most, or else whole or `Oversized`."""
        position, end = self._part or (0, sys.maxsize)
        # A BOM can only start the file. Decoding line by line keeps the line number of a broken byte right.
        decoder = codecs.getincrementaldecoder("utf-8" if position else "utf-8-sig")(errors)
        number = 1
        most = limit if limit > 0 else parsers.MAX_RECORD + 1
        try:
            if self._part:
                self._stream.seek(position)
            while position < end and (line := self._stream.readline(most)):
                position += len(line)
                if limit < 0 and len(line) == most:
                    yield parsers.Oversized()
                    while line and not line.endswith(b"\n"):  # reached only if the row may be skipped
                        line = self._stream.readline(parsers.PIECE_CHARACTERS)
                        position += len(line)
                else:
                    yield decoder.decode(line, final=limit < 0)
                number += line.endswith(b"\n")
            decoder.decode(b"", final=True)
        except UnicodeDecodeError as error:
            raise BadInput(number, f"not UTF-8 text ({error.reason}); convert it with iconv") from error
        except READ_ERRORS as error:
            raise BadInput(number, self._unreadable(error)) from error

    def _unreadable(self, error: Exception) -> str:
        if isinstance(error, OSError) and error.strerror:
            return f"cannot be read ({error.strerror})"
        if self.compression == "zstd" and "requires too much memory" in str(error):
            return (
                "was compressed with a window above 128 MiB, as by `zstd --long=31`; compress it again with "
                f"`zstd -dc --long=31 {shlex.quote(str(self._path))} | zstd -o NEW.zst`"
            )
        return f"damaged {self.compression or 'input'} file ({error})"

    def _error(self, line: int, problem: str) -> UserError:
        if self._part is not None:
            line += count_lines(self._path, 0, self._part[0])
        return BrokenFile.at(self._path, f"{self._setting}: {self._path}:{line}: {problem}")


def count_lines(path: Path, begin: int, end: int) -> int:
    """Count the line feeds in the bytes [begin, end) of a file."""
    count = 0
    with open(path, "rb") as file:
        file.seek(begin)
        while block := file.read(min(end - file.tell(), 1 << 20)):
            count += block.count(b"\n")
    return count


def _cell_texts(document: str) -> Iterator[str]:
    """Yield the text and the code of a Jupyter notebook's cells, without outputs and pictures, between blank lines.

    Raises BadInput unless the notebook's format is 3 or 4.
    """
    if not document.strip():
        return
    try:
        notebook = json.loads(document)
        sheets = notebook.get("worksheets", [notebook])  # only format 3 has them
        sources = [
            "".join(cell.get("source") or cell.get("input") or "")
            for sheet in sheets
            for cell in sheet["cells"]
        ]
        "".join(sources).encode()  # JSON can spell half a surrogate pair, which no tokenizer takes
    except json.JSONDecodeError as error:
        raise BadInput(
            error.lineno, f"a notebook that is not JSON ({error.msg}); {_NOTEBOOK_REMEDY}"
        ) from error
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise BadInput(1, f"not a Jupyter notebook with cells of text; {_NOTEBOOK_REMEDY}") from error
    for number, source in enumerate(filter(str.strip, sources)):
        separator = "\n" if number else ""
        yield separator + _EMBEDDED_PICTURE.sub("", source).rstrip() + "\n"


def _table_texts(
    file: BinaryIO,
    path: Path,
    text_key: str,
    setting: str,
    part: tuple[int, int] | None,
    kind: str,
    on_bad: OnBadRow | None = None,
) -> Iterator[str | None]:
    """Yield the column ``text_key``, even if null or empty. ``kind`` is "parquet", or "arrow" for IPC files and streams.

    ``part`` is the row groups [begin, end) of a Parquet file; None = all. Raises UserError naming the file when it cannot be
    read or has no such column of text.
    """
    row = 0
    try:
        if kind == "parquet":
            parquet = pq.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
            _require_text_column(parquet.schema_arrow, path, text_key, setting)
            if part is not None:  # rows are counted from the start of the file
                row = sum(parquet.metadata.row_group(i).num_rows for i in range(part[0]))
            groups = None if part is None else list(range(*part))
            batches = parquet.iter_batches(batch_size=_ROWS, row_groups=groups, columns=[text_key])
        else:
            schema, batches = _open_ipc(file)
            _require_text_column(schema, path, text_key, setting)
        for batch in batches:
            for value in batch.column(text_key):
                row += 1
                try:
                    text = value.as_py()
                    yield text.decode() if isinstance(text, bytes) else text
                except UnicodeDecodeError:
                    if on_bad is None:
                        raise
                    on_bad(row, f"row {row}: not UTF-8 text")
    except UnicodeDecodeError:
        raise BrokenFile.at(path, f"{setting}: {path}, row {row}: not UTF-8 text") from None
    except (pa.ArrowException, OSError) as error:
        raise BrokenFile.at(path, f"{setting}: {path} is damaged ({error})") from error


def _open_ipc(file: BinaryIO) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    start = file.tell()
    random_access = file.read(6) == b"ARROW1"
    file.seek(start)
    if random_access:
        reader = pa.ipc.open_file(file)
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))
    stream = pa.ipc.open_stream(file)
    return stream.schema, iter(stream)


def _require_text_column(schema: pa.Schema, path: Path, text_key: str, setting: str) -> None:
    index = schema.get_field_index(text_key)
    kind = schema.field(index).type if index >= 0 else None
    if isinstance(kind, pa.DictionaryType):
        kind = kind.value_type
    if str(kind) not in _TEXT_TYPES:
        columns = ", ".join(f"{field.name} ({field.type})" for field in schema)
        raise BrokenFile.at(
            path,
            f"{setting}: {path} has no column {text_key!r} with text (see {TEXT_KEY}); it has {columns}",
            may_lack_key=True,
        )


def row_groups(path: Path) -> list[int]:
    """Bytes of each row group of a Parquet file. Raises pyarrow's exceptions for other files."""
    metadata = pq.read_metadata(path)
    return [metadata.row_group(i).total_byte_size for i in range(metadata.num_row_groups)]


def datasets_files(folder: Path, setting: str) -> list[Path]:
    """The Arrow files of a folder that ``datasets.Dataset.save_to_disk`` has written, in order.

    Raises UserError naming ``setting`` when it is no such folder.
    """
    state = folder / DATASET_STATE
    try:
        files = [folder / str(entry["filename"]) for entry in json.loads(state.read_text())["_data_files"]]
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise UserError(
            f"{setting}: {folder} is neither a file nor a Hugging Face dataset folder ({DATASET_STATE}: {error}); give "
            "files, or a folder from Dataset.save_to_disk (for a DatasetDict: one of its sub-folders)"
        ) from error
    return files
