"""Detect the compression and format of an input file from its first bytes and its name."""

import csv
import gzip
import io
import json
import lzma
import os
import re
import zlib
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Literal, Self, cast

import pyarrow as pa

from torchtitan_diloco.config.schema.diloco import InputFormat
from torchtitan_diloco.errors import UserError

Format = InputFormat | Literal["whole-code"]
"""With "whole-code", which users get by naming no format, files of code and Markdown are "file" and the others "auto"."""

_CODE_SUFFIX = re.compile(
    r"\.(md|markdown|mdx|rst|adoc|org|tex|bib|typ|qmd|rmd|ipynb|html|htm|xml|css|scss|less|vue|svelte|py|pyi|pyx|c|h|cc|"
    r"cpp|cxx|hh|hpp|hxx|cu|cuh|hip|cl|f|f77|f90|f95|f03|f08|for|rs|go|zig|java|kt|kts|scala|groovy|clj|cs|fs|vb|swift|"
    r"m|mm|dart|js|mjs|cjs|jsx|ts|tsx|php|rb|pl|pm|lua|r|jl|hs|ml|mli|ex|exs|erl|el|lisp|scm|lean|v|sv|vhd|vhdl|s|asm|"
    r"sol|sql|proto|sh|bash|zsh|ps1|bat|tcl|cmake|mk|gradle|tf|nix|toml|yaml|yml|ini|cfg|diff|patch)"
)

TEXT_KEY = "--text-key, or the source's text_key"
"""How a message names that option, since the readers serve both a command line and a run's file."""

HEAD_BYTES = 1 << 16
JSONL_SUFFIXES = (".jsonl", ".ndjson", ".json")
DELIMITERS = ",\t;|"
SEPARATOR_LINE = re.compile(r'"?sep=([^\w"\r\n])"?[,;\t ]*[\r\n]', re.IGNORECASE)
"""Excel's optional first line, which names the delimiter."""
BARE_CR = "lines end with a carriage return alone; save the file with LF line endings"
READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError, pa.ArrowException)

_COMPRESSION_MAGIC = {
    "gzip": rb"\x1f\x8b",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # pzstd starts with a skippable frame
    "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P)",
    "xz": rb"\xfd7zXZ\x00",
    "lz4": rb"\x04\x22\x4d\x18",
}
_ANY_COMPRESSION = re.compile(
    b"|".join(b"(?P<%s>%s)" % (name.encode(), magic) for name, magic in _COMPRESSION_MAGIC.items())
)
_COMPRESSION_SUFFIXES = {
    ".gz": "gzip",
    ".zst": "zstd",
    ".zstd": "zstd",
    ".bz2": "bz2",
    ".xz": "xz",
    ".lz4": "lz4",
}
_UNSUPPORTED = {
    rb".{257}ustar(\x00|  \x00)": "a tar archive; extract it and give the folder",
    rb"PK\x03\x04": "a zip archive or Office file; extract it and give the folder, or save it as CSV",
    rb"%PDF-\d": "a PDF file; extract its text first",
    rb"version https://git-lfs": "a Git LFS pointer; fetch the data with `git lfs pull`",
    rb"\xff\xfe|\xfe\xff": "not UTF-8 text but UTF-16; convert it with `iconv -f utf-16 -t utf-8`",
}
_UNSUPPORTED_MAGIC = {re.compile(magic, re.DOTALL): problem for magic, problem in _UNSUPPORTED.items()}


def format_option(name: Format) -> str:
    """Spell the choice of a format for a message, like `TEXT_KEY`."""
    return f'--format {name} (in a source, format = "{name}")'


class BadInput(ValueError):
    """A problem at a one-based line. DocumentReader adds the setting and the file."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


class BrokenFile(UserError):
    """An input file cannot be read as documents.

    Attributes:
        path: The file. An error that repeats this one's message has it only in its cause.
        may_lack_key: Whether a wrong text key would explain the error.
    """

    path: Path | None = None
    may_lack_key = False

    @classmethod
    def at(cls, path: Path, message: str, *, may_lack_key: bool = False) -> Self:
        error = cls(message)  # an error with other arguments would not survive pickling in a worker
        error.path = path
        error.may_lack_key = may_lack_key
        return error


OnBadRow = Callable[[int, str], None]
"""Receives the line of a malformed row and the problem. The row is skipped unless the call raises."""


def reject_row(line: int, problem: str) -> None:
    raise BadInput(line, problem)


def detect_compression(head: bytes, path: Path) -> str | None:
    """Return the codec of a file that starts with ``head``, or None."""
    found = _ANY_COMPRESSION.match(head)
    return found.lastgroup if found else _COMPRESSION_SUFFIXES.get(path.suffix.lower())


def decompressed(file: BinaryIO, compression: str | None) -> BinaryIO:
    """Wrap ``file`` in a decompressor. Reading raises one of `READ_ERRORS` if the file is damaged or truncated."""
    if compression is None:
        return file
    if compression == "gzip":
        stream: object = gzip.GzipFile(fileobj=file)
    elif compression == "xz":
        stream = lzma.LZMAFile(file)  # noqa: SIM115 - the caller closes it
    else:
        stream = pa.CompressedInputStream(file, compression)
    return io.BufferedReader(cast(io.RawIOBase, stream), HEAD_BYTES)


def format_suffix(path: str | Path) -> str:
    """Return the lowercase extension, ignoring that of the compression."""
    stem, suffix = os.path.splitext(os.fspath(path).lower())
    if suffix in _COMPRESSION_SUFFIXES:
        suffix = os.path.splitext(stem)[1]
    return "" if suffix == "." else suffix


def is_code(path: str | Path) -> bool:
    """Return whether a file's name marks it as code or markup, in which a blank line ends nothing."""
    return bool(_CODE_SUFFIX.fullmatch(format_suffix(path)))


def is_binary_file(path: Path) -> bool:
    """Return whether a file holds neither text nor a table. An unreadable one is left for its reader to report."""
    try:
        with open(path, "rb") as file, decompressed(file, detect_compression(file.peek(16), path)) as stream:
            head = stream.read(HEAD_BYTES)
    except READ_ERRORS:
        return False
    if head.startswith((b"PAR1", b"ARROW1", b"\xff\xff\xff\xff", b"\xff\xfe", b"\xfe\xff")):  # or UTF-16
        return False
    undecodable = head.decode(errors="replace").count("\ufffd")
    return 0 in head and head.count(0) + undecodable > 1 + len(head) // 20


def detect_format(head: bytes, path: Path, text_key: str, requested: Format = "auto") -> Format:
    """Return the format of a file whose decompressed contents start with ``head``.

    Raises BadInput if the format is unsupported or ambiguous.
    """
    if requested == "whole-code":
        requested = "file" if is_code(path) else "auto"
    for magic, problem in _UNSUPPORTED_MAGIC.items():
        if magic.match(head):
            raise BadInput(1, problem)
    is_binary = head.count(0) > 1 + len(head) // 20
    if requested == "file" and is_binary:
        raise BadInput(
            1,
            "not UTF-8 text but binary data or UTF-16; convert it, or select files with a quoted glob pattern",
        )
    if requested != "auto":
        return requested
    suffix = format_suffix(path)
    if head.startswith((b"ARROW1\0\0", b"\xff\xff\xff\xff")):
        return "arrow"
    if head.startswith(b"PAR1\x15") or suffix == ".parquet":
        return "parquet"
    if suffix == ".arrow":
        return "arrow"
    if is_binary:
        raise BadInput(1, "not UTF-8 text but binary data or UTF-16; convert it to UTF-8")
    text = head.decode("utf-8-sig", "replace").lstrip("\r\n")
    if SEPARATOR_LINE.match(text):
        return "csv"
    found = _json_format(text.lstrip(), suffix) or _delimited_format(text, suffix, text_key)
    if found not in ("csv", "tsv", "json") and "\n" not in text and "\r" in text.rstrip():
        raise BadInput(1, BARE_CR)
    return found or "text"


def _json_format(text: str, suffix: str) -> Format | None:
    named = suffix in JSONL_SUFFIXES
    if re.match(r'\[\s*\{\s*"', text) or (named and re.match(r'\[\s*["\]]', text)):
        return "json"
    if re.match(r'\{\s*"', text):
        try:
            _, end = json.JSONDecoder(parse_int=float).raw_decode(text)
        except (ValueError, RecursionError):  # longer than the head, or malformed
            return "json" if re.match(r"\{\s*\n", text) else "jsonl"
        if named or text[end:].lstrip()[:1] in ("", "{"):  # otherwise prose that starts with an example
            return "json" if "\n" in text[:end] else "jsonl"
    return "jsonl" if named else None


def _delimited_format(text: str, suffix: str, text_key: str) -> Format | None:
    for delimiter in DELIMITERS:
        rows = list(islice(csv.reader(io.StringIO(text, newline=""), delimiter=delimiter), 20))
        complete = rows[: max(2, len(rows) - 1)]  # the head may end inside the last row
        if len(rows) < 2 or len(rows[0]) < 2 or any(len(row) != len(rows[0]) for row in complete):
            continue
        prose = any(name.startswith(" ") for name in rows[0])
        if text_key in rows[0] and not prose:
            return "tsv" if delimiter == "\t" else "csv"
        header = all(name.isidentifier() for name in rows[0])
        tabbed = delimiter == "\t" and suffix != ".txt" and all(rows[0])
        if len(rows) > 2 and (header or tabbed) and suffix not in (".csv", ".tsv"):
            raise BadInput(
                1,
                f"looks like a table without a column {text_key!r} (see {TEXT_KEY}); if it is plain text, "
                f"give {format_option('text')}",
            )
    return "csv" if suffix == ".csv" else "tsv" if suffix == ".tsv" else None
