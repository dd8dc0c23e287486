"""Read the user's text, and make it the source of a draft."""

import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.corpus_names import auto_ending
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.config.schema.diloco import DataSource, InputFormat
from torchtitan_diloco.data.preparing import notebooks
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.formats import format_suffix
from torchtitan_diloco.data.preparing.inputs import METADATA, RECORD_SUFFIXES, skipped_note
from torchtitan_diloco.data.preparing.sources import named_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import Draft

READ_CHARACTERS = 64_000_000
"""More than any recipe trains on. The rest of a longer text is first read by the run."""
SAMPLE_CHARACTERS = 4_000_000
ENCODED_SHARE = 0.02
"""A larger share of base64 gets a warning."""
_PIECE = 1 << 14
_LONG_WORD = re.compile(r"[A-Za-z0-9+/]{500,}")


@dataclass(frozen=True, slots=True)
class TextSample:
    """Evenly spaced ``pieces`` of the first ``characters`` of a source's text. A short text is there in full."""

    source: DataSource
    pieces: list[str]
    characters: int


def read_sample(draft: Draft, text: str, text_key: str, form: InputFormat | None) -> TextSample:
    """Find the text's files and format, and read them. Raises UserError if they are unreadable or empty."""
    if not text or not text.isprintable():
        raise UserError(f"--text: give the path of a file or folder, not {text[:60]!r}")
    if form not in (None, *get_args(InputFormat)):
        raise UserError(f"--format: must be one of {', '.join(get_args(InputFormat))}, not {form!r}")
    text = os.path.expanduser(text)
    for written in (draft.output, Path(draft.get("job.dump_folder"), "data")):
        if written.resolve().is_relative_to(resolve(text).resolve()):
            raise UserError(
                f"--text: {written} would become part of the text in {text}; work outside that folder"
            )
    form = form or format_of(text, text_key)
    if form in ("file", "text", "lines") and text_key != "text":
        raise UserError(
            f"--text-key: {text} is plain text without columns; leave the option out, or give --format"
        )
    skipped: list[Path] = []
    files = [file for _, file in named_files([text], "--text", whole=form == "file", skipped=skipped)]
    pieces = list(_pieces(files, text_key, form))
    if not pieces:
        raise UserError(f"--text: {text} holds no text; give another file or folder")
    kinds = ", ".join(
        f"{count:,} {kind}" for kind, count in Counter(file.suffix or "other" for file in files).most_common()
    )
    draft.remarks.append(f"Files: {kinds}." + " Each is one document." * (form == "file"))
    if skipped:
        draft.remarks.append(skipped_note(skipped))
    records = [file for file in files if format_suffix(file) in RECORD_SUFFIXES]
    if records and form == "file":
        draft.remarks.append(
            f"warning: {len(records)} file(s) of records, such as {records[0]}, are read as plain text, with their keys "
            "and delimiters; select either the text or the records with a quoted glob pattern"
        )
    characters = sum(map(len, pieces))
    sampled = pieces[:: 1 + characters // SAMPLE_CHARACTERS]
    if (share := _encoded_share(sampled)) > ENCODED_SHARE:
        draft.remarks.append(
            f"warning: about {share:.0%} of the text is base64, such as pictures inside HTML or Markdown; remove it, or "
            "select other files with a quoted glob pattern"
        )
    source = DataSource(path="", prepare_from=text, text_key=text_key, format=form, bos="tokenizer")
    return TextSample(source, sampled, characters)


def add_source(draft: Draft, sample: TextSample, tokenizer: Path) -> None:
    """Replace the recipe's sources. Call once the sequence length is final."""
    source = sample.source
    name = re.sub(r"[^\w-]", "_", draft.output.stem) + auto_ending(
        source, tokenizer, draft.get("training.seq_len")
    )
    table = {
        "path": f"{draft.get('job.dump_folder')}/data/{name}",
        "prepare_from": as_written(source.prepare_from),
        "format": source.format,
        "bos": source.bos,
    }
    if source.text_key != "text":
        table["text_key"] = source.text_key
    draft.put("data.sources", [table])


def format_of(text: str, text_key: str) -> InputFormat:
    """Tell plain text from records by the largest file, since a folder of code may also hold some JSON or notebooks."""
    files = [file for _, file in named_files([text], "--text", whole=True)]
    for file in files:
        if not file.is_file():
            raise UserError(f"--text: there is no file or folder {file}")
    others = [file for file in files if format_suffix(file) != notebooks.SUFFIX]
    if not others:
        return "file"
    largest = max(others, key=lambda file: (not METADATA.fullmatch(file.name), file.stat().st_size))
    with DocumentReader(largest, text_key=text_key, setting="--text") as reader:
        return "file" if reader.format == "text" else "auto"


def _encoded_share(pieces: list[str]) -> float:
    """Return the share of characters in long runs of base64. A DNA sequence or a number has no slash."""
    words = (word for piece in pieces for word in _LONG_WORD.findall(piece))
    return sum(len(word) for word in words if "/" in word) / sum(map(len, pieces))


def _pieces(files: list[Path], text_key: str, form: InputFormat) -> Iterator[str]:
    characters = 0
    for file in files:
        with DocumentReader(file, text_key=text_key, setting="--text", input_format=form) as reader:
            for text in reader.pieces():
                yield from (text[start : start + _PIECE] for start in range(0, len(text), _PIECE))
                characters += len(text)
                if characters >= READ_CHARACTERS:
                    return
