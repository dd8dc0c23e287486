"""Stream the documents of one input file, or of a part of it."""

import codecs
import io
import shlex
import sys
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from torchtitan_diloco.data.preparing import notebooks, parsers
from torchtitan_diloco.data.preparing.formats import (
    DELIMITERS,
    HEAD_BYTES,
    READ_ERRORS,
    BadInput,
    Format,
    OnBadRow,
    decompressed,
    detect_compression,
    detect_format,
    format_suffix,
    reject_row,
)
from torchtitan_diloco.data.preparing.tables import table_texts
from torchtitan_diloco.errors import UserError, os_reason


class DocumentReader:
    """The non-empty documents of one file, in file order; a context manager. docs/reference/data.md has the formats.

    Args:
        text_key: JSON key or table column that holds the text.
        setting: Name of the file's setting in error messages.
        part: Bytes [begin, end) of a text or JSONL file (see ``chunks``), or row groups of a Parquet file.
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
        self._path, self._text_key, self._setting, self._part = path, text_key, setting, part
        self._requested, self._on_bad = input_format, on_bad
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
            with open(self._path, "rb") as file, decompressed(file, self.compression) as stream:
                return detect_format(stream.read(HEAD_BYTES), self._path, self._text_key, self._requested)
        except BadInput as error:
            raise self._error(error.line, str(error)) from error
        except READ_ERRORS as error:
            raise self._error(1, self._unreadable(error)) from error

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
                if format_suffix(self._path) == notebooks.SUFFIX:
                    lines = notebooks.cell_texts("".join(lines))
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
            return table_texts(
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
        return UserError(f"{self._setting}: {self._path}:{line}: {problem}")


def count_lines(path: Path, begin: int, end: int) -> int:
    """Count the line feeds in the bytes [begin, end) of a file."""
    count = 0
    with open(path, "rb") as file:
        file.seek(begin)
        while block := file.read(min(end - file.tell(), 1 << 20)):
            count += block.count(b"\n")
    return count
