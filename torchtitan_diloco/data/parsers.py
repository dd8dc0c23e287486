"""Streaming parsers of text, JSON and CSV. They yield texts, or None for a null text, and raise BadInput.

They use the standard library because pyarrow's readers report no line numbers and need one schema for all records.
"""

import csv
import json
import re
import sys
from collections.abc import Iterator
from itertools import chain

from torchtitan_diloco.data.formats import BARE_CR, BadInput

PIECE_CHARACTERS = 1 << 16
# Only the text of a record is used. Parse integers as floats, since int() rejects very long ones.
_JSON = json.JSONDecoder(parse_int=float)
_NOT_SPACE = re.compile(r"\S")
_TOO_DEEP = "JSON that is nested too deeply; one flat object is expected"


class Unfinished(str):
    """A piece of a long document, which the next text continues."""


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


def jsonl_texts(lines: Iterator[str], key: str) -> Iterator[str | None]:
    """Yield the text of the JSON object on each line."""
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            record = _JSON.decode(line)
        except json.JSONDecodeError as error:
            raise BadInput(number, f"not JSON ({error.msg}); one JSON object a line is expected") from error
        except RecursionError as error:
            raise BadInput(number, _TOO_DEEP) from error
        yield _text_of(record, key, number)


def json_texts(blocks: Iterator[str], key: str) -> Iterator[str | None]:
    """Yield the texts of one array of objects or strings, or of consecutive objects."""
    scanner = _JsonScanner(blocks)
    if not scanner.take("["):
        while scanner.peek():
            yield scanner.text(key)
        return
    if not scanner.take("]"):
        yield scanner.text(key)
        while scanner.take(","):
            yield scanner.text(key)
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
        self._blocks, self._buffer, self._position = blocks, "", 0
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

    def text(self, key: str) -> str | None:
        self.peek()
        while True:
            try:
                record, end = _JSON.raw_decode(self._buffer, self._position)
                break
            except json.JSONDecodeError as error:
                # An error in the last few characters may be a literal or an escape that the buffer cuts off.
                cut_off = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - 16
                if not (cut_off and self._read_more()):
                    self._advance(error.pos)
                    raise BadInput(self.line, f"not JSON ({error.msg})") from error
            except RecursionError as error:
                raise BadInput(self.line, _TOO_DEEP) from error
        text = _text_of({key: record} if isinstance(record, str | None) else record, key, self.line)
        self._advance(end)
        return text

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """At least double the unread text, so that a long value is decoded in linear time."""
        blocks, added = [self._buffer[self._position :]], 0
        for block in self._blocks:
            blocks.append(block)
            added += len(block)
            if added >= max(len(blocks[0]), PIECE_CHARACTERS):
                break
        if added:
            self._buffer, self._position = "".join(blocks), 0
        return added > 0


def _text_of(record: object, key: str, line: int) -> str | None:
    missing = f"no text under the key {key!r} (see --text-key)"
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


def csv_texts(lines: Iterator[str], key: str, delimiters: str, *, quoted: bool) -> Iterator[str]:
    """Yield the column ``key``. The header decides which of ``delimiters`` separates the fields."""
    csv.field_size_limit(sys.maxsize)
    first, header = next(((number, line) for number, line in enumerate(lines, 1) if line.strip()), (1, ""))
    if not header:
        return
    number, delimiter = first, ""
    try:
        for delimiter in delimiters:
            names = [name.strip() for name in next(csv.reader([header], delimiter=delimiter))]
            if key not in names:
                names = [key if name.lower() == key.lower() else name for name in names]
            if key in names:
                break
        if names.count(key) != 1:
            problem = "more than one column" if key in names else "no column"
            raise BadInput(
                first, f"{problem} {key!r} (see --text-key) in the header {header.strip()[:200]!r}"
            )
        column = names.index(key)
        rows = csv.reader(
            lines,
            delimiter=delimiter,
            quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
            skipinitialspace=0 < header.count(delimiter) == header.count(f"{delimiter} "),
            strict=True,
        )
        number += 1
        for row in rows:
            if len(row) == len(names):
                yield row[column]
            elif "".join(row).strip():
                raise BadInput(
                    number, f"{len(row)} fields, but the header has {len(names)}; check the quoting"
                )
            number = first + rows.line_num + 1
    except csv.Error as error:
        if "new-line character" in str(error):
            raise BadInput(number, BARE_CR) from error
        hint = "; if quotes are ordinary characters, give --format tsv-unquoted" if delimiter == "\t" else ""
        raise BadInput(number, f"malformed or truncated row ({error}){hint}") from error
