"""Streaming parsers of text, JSON and CSV. They yield texts, or None for a null text, and raise BadInput.

They use the standard library because pyarrow's readers report no line numbers and need one schema for all records.
"""

import csv
import json
import re
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path

from torchtitan_diloco.data.preparing.formats import (
    SEPARATOR_LINE,
    TEXT_KEY,
    BadInput,
    BrokenFile,
    OnBadRow,
    format_option,
    reject_row,
)

PIECE_CHARACTERS = 1 << 16
MAX_RECORD = 1 << 28
"""Characters of a JSON or CSV record, which is parsed whole and takes several times its size in memory."""
TOO_LARGE = (
    "a record of more than 256 MiB; split it, or save its text as a .txt file, which may have any size"
)
# Only the text of a record is used. Parse integers as floats, since int() rejects very long ones.
_JSON = json.JSONDecoder(parse_int=float)
_NOT_SPACE = re.compile(r"\S")
_OTHER_LINE_END = re.compile(r"\r\n?")
_NOT_UTF8 = "not UTF-8 text; convert it with iconv"
_TOO_DEEP = "JSON that is nested too deeply; one flat object is expected"


class Unfinished(str):
    """A piece of a long document, which the next text continues."""


class Oversized(str):
    """Stands for a line beyond `MAX_RECORD`, which was not read."""


class TooManyBadRows(BrokenFile):
    """The input has more malformed rows than ``--max-bad-rows``."""


class BadRows:
    """Skips up to ``limit`` malformed rows in all files of a corpus. ``report`` receives one message for each."""

    def __init__(self, setting: str, limit: int = 0, report: Callable[[str], None] = lambda _: None) -> None:
        self._setting = setting
        self.limit = limit
        self._report = report
        self.count = 0

    def add(self, path: Path, line: int, problem: str) -> None:
        """Record a row by its line, or its number in a table. Raises TooManyBadRows."""
        self.count += 1
        if self.count <= self.limit:
            self._report(f"skipped {path}:{line}: {problem}")
            return
        remedy = (
            f"More than {self.limit} row(s) are malformed; correct them or raise --max-bad-rows"
            if self.limit
            else "To skip such rows, run `data prepare` with --max-bad-rows N"
        )
        raise TooManyBadRows.at(
            path, f"{self._setting}: {path}:{line}: {problem}. {remedy}", may_lack_key=True
        )


def plain_texts(lines: Iterator[str], *, per_line: bool) -> Iterator[str]:
    """Yield paragraphs, or single lines, in pieces of bounded size. A long line may arrive in several strings."""
    held: list[str] = []
    size = 0
    space = ""  # trailing white space of an incomplete line, which may still turn out to be blank
    in_line = in_document = False
    for line in chain(lines, ["\n", "\n"]):
        line = space + line
        complete = line.endswith("\n")
        text = line.rstrip("\r\n") if complete else line.rstrip()
        space = "" if complete else line[len(text) :]
        if in_line or text.strip():
            if in_document and not in_line:
                held.append("\n")
            held.append(text)
            size += len(text)
            in_line = in_document = True
        if complete and in_document and (per_line or not in_line):
            yield "".join(held)
            held, size, in_document = [], 0, False
        elif size >= PIECE_CHARACTERS:
            yield Unfinished("".join(held))
            held, size = [], 0
        in_line = in_line and not complete


def whole_text(lines: Iterator[str]) -> Iterator[str]:
    """Yield a file as one document with LF line endings, in pieces of bounded size. A blank file is no document."""
    held: list[str] = []
    size = 0
    has_text = False
    for line in lines:
        held.append(line)
        size += len(line)
        has_text = has_text or bool(line.strip())
        if size >= PIECE_CHARACTERS and has_text and not line.endswith("\r"):
            yield Unfinished(_OTHER_LINE_END.sub("\n", "".join(held)))
            held = []
            size = 0
    if has_text:
        yield _OTHER_LINE_END.sub("\n", "".join(held))


def _is_utf8(text: str) -> bool:
    """Return whether text that was decoded with "surrogateescape" had no invalid byte."""
    try:
        return text.isascii() or bool(text.encode())
    except UnicodeEncodeError:
        return False


def jsonl_texts(lines: Iterator[str], key: str, on_bad: OnBadRow = reject_row) -> Iterator[str | None]:
    """Yield the text of the JSON object on each line."""
    for number, line in enumerate(lines, 1):
        try:
            if isinstance(line, Oversized):
                raise BadInput(number, TOO_LARGE)
            if not _is_utf8(line):
                raise BadInput(number, _NOT_UTF8)
            if line.strip():
                yield _text_of(_JSON.decode(line), key, number)
        except json.JSONDecodeError as error:
            on_bad(number, f"not JSON ({error.msg}); one JSON object a line is expected")
        except RecursionError:
            on_bad(number, _TOO_DEEP)
        except BadInput as error:
            on_bad(number, str(error))


def json_texts(blocks: Iterator[str], key: str, on_bad: OnBadRow = reject_row) -> Iterator[str | None]:
    """Yield the texts of one array of objects or strings, or of consecutive objects. A syntax error cannot be skipped."""
    for line, record in _json_records(blocks):
        try:
            yield _text_of({key: record} if isinstance(record, str | None) else record, key, line)
        except BadInput as error:
            on_bad(line, str(error))


def _json_records(blocks: Iterator[str]) -> Iterator[tuple[int, object]]:
    scanner = _JsonScanner(blocks)
    if not scanner.take("["):
        while scanner.peek():
            yield scanner.record()
        return
    if not scanner.take("]"):
        yield scanner.record()
        while scanner.take(","):
            yield scanner.record()
        if not scanner.take("]"):
            problem = "expected ',' or ']'" if scanner.peek() else "the file ends inside the array"
            raise BadInput(scanner.line, f"not JSON ({problem})")
    if scanner.peek():
        raise BadInput(
            scanner.line, "data after the JSON array; one array, or one object a line, is expected"
        )


class _JsonScanner:
    """Decodes one value at a time from a stream of text."""

    def __init__(self, blocks: Iterator[str]) -> None:
        self._blocks = blocks
        self._buffer = ""
        self._position = 0
        self.line = 1

    def peek(self) -> str:
        """Skip white space and return the next character, or "" at the end."""
        while not (found := _NOT_SPACE.search(self._buffer, self._position)):
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def take(self, character: str) -> bool:
        found = self.peek() == character
        self._position += found
        return found

    def record(self) -> tuple[int, object]:
        """Return the next value and, first, its line."""
        self.peek()
        while True:
            try:
                record, end = _JSON.raw_decode(self._buffer, self._position)
                break
            except json.JSONDecodeError as error:
                # An error in the last few characters may be a literal or an escape that the buffer cuts off.
                cut_off = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - 16
                if cut_off and len(self._buffer) - self._position > MAX_RECORD:
                    raise BadInput(self.line, TOO_LARGE) from error
                if not (cut_off and self._read_more()):
                    self._advance(error.pos)
                    raise BadInput(self.line, f"not JSON ({error.msg})") from error
            except RecursionError as error:
                raise BadInput(self.line, _TOO_DEEP) from error
        line = self.line
        self._advance(end)
        return line, record

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """At least double the unread text, so that a long value is decoded in linear time."""
        blocks, added = [self._buffer[self._position :]], 0
        for block in self._blocks:
            blocks.append(block)
            added += len(block)
            if added >= max(min(len(blocks[0]), MAX_RECORD - len(blocks[0])), PIECE_CHARACTERS):
                break
        if added:
            self._buffer, self._position = "".join(blocks), 0
        return added > 0


def _text_of(record: object, key: str, line: int) -> str | None:
    missing = f"no text under the key {key!r} (see {TEXT_KEY})"
    if not isinstance(record, dict):
        raise BadInput(line, f"{missing}; the record is not a JSON object")
    if key not in record:
        raise BadInput(line, f"{missing}; the keys are {list(record)!s:.200}")
    text = record[key]
    if text is None:
        return None
    if not isinstance(text, str):
        raise BadInput(line, f"{missing}; the value is not a string")
    try:
        text.encode("utf-8")
    except UnicodeEncodeError as error:  # JSON can spell half a surrogate pair, which no tokenizer takes
        raise BadInput(line, f"text that is not Unicode ({error.reason})") from error
    return text


def csv_texts(
    lines: Iterator[str], key: str, delimiters: str, *, quoted: bool, on_bad: OnBadRow = reject_row
) -> Iterator[str]:
    """Yield the column ``key``. A `sep=` line, or else the header, decides which delimiter separates the fields."""
    csv.field_size_limit(MAX_RECORD)
    filled = ((number, line) for number, line in enumerate(lines, 1) if line.strip())
    number, header = next(filled, (1, ""))
    if declared := SEPARATOR_LINE.match(header):
        delimiters, (number, header) = declared[1], next(filled, (1, ""))
    if not header:
        return
    delimiter, names = _columns(header, key, delimiters, number)
    column, source = names.index(key), _RowLines(lines)
    rows = csv.reader(
        source,
        delimiter=delimiter,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
        skipinitialspace=0 < header.count(delimiter) == header.count(f"{delimiter} "),
        strict=True,
    )
    hint = (
        f"; if quotes are ordinary characters, give {format_option('tsv-unquoted')}"
        if delimiter == "\t"
        else ""
    )
    while True:
        number += len(source.row)
        source.row = []
        try:
            row = next(rows, None)
        except csv.Error as error:
            on_bad(number + 1, f"malformed or truncated row ({error}){hint}")
            source.keep_first_line()  # an unclosed quote swallows the good rows after it
            continue
        if row is None:
            return
        if not all(map(_is_utf8, row)):
            on_bad(number + 1, _NOT_UTF8)
        elif len(row) == len(names):
            yield row[column]
        elif "".join(row).strip():
            span = f" in {len(source.row)} lines" if len(source.row) > 1 else ""
            on_bad(number + 1, f"{len(row)} fields{span}, but the header has {len(names)}; check the quoting")


def _columns(header: str, key: str, delimiters: str, line: int) -> tuple[str, list[str]]:
    """Return the first delimiter that gives a column ``key``, and the column names."""
    if not _is_utf8(header):
        raise BadInput(line, _NOT_UTF8)
    for delimiter in delimiters:
        names = [name.strip() for name in next(csv.reader([header], delimiter=delimiter))]
        if key not in names:
            names = [key if name.lower() == key.lower() else name for name in names]
        if key in names:
            break
    if names.count(key) != 1:
        problem = "more than one column" if key in names else "no column"
        raise BadInput(line, f"{problem} {key!r} (see {TEXT_KEY}) in the header {header.strip()[:200]!r}")
    return delimiter, names


class _RowLines(Iterator[str]):
    """Feeds a CSV reader, and collects the lines of its current row in ``row``."""

    def __init__(self, lines: Iterator[str]) -> None:
        self._lines = lines
        self._returned: list[str] = []  # last line first
        self.row: list[str] = []

    def __next__(self) -> str:
        self.row.append(self._returned.pop() if self._returned else next(self._lines))
        return self.row[-1]

    def keep_first_line(self) -> None:
        """End the row after its first line, and feed the others again."""
        self._returned += reversed(self.row[1:])
        del self.row[1:]
