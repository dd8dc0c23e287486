"""Locate and hash a corpus's input files, and read them in bounded batches."""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torchtitan_diloco import assets
from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.data.manifest import FileRecord, sha256_file
from torchtitan_diloco.data.preparing.bad_rows import BadRows
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.inputs import (
    dataset_files,
    folder_files,
    is_dataset_name,
    is_skipped,
    matches,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.paths import is_pattern

BATCH_CHARACTERS = 1 << 20
BATCH_DOCUMENTS = 4096


@dataclass(frozen=True, kw_only=True, slots=True)
class Sources:
    """Input files in order. `setting` names them in error messages."""

    paths: tuple[Path, ...]
    records: tuple[FileRecord, ...]
    text_key: str
    setting: str
    input_format: Format = "auto"
    skipped: tuple[Path, ...] = ()
    """The pictures and similar files in the given folders."""

    @classmethod
    def find(
        cls,
        inputs: Sequence[str | Path],
        text_key: str,
        setting: str,
        input_format: Format = "auto",
        progress: FileProgress | None = None,
    ) -> "Sources":
        """Expand the inputs and hash the files that ``progress`` lacks. Raises UserError for an unreadable file."""
        if not inputs:
            raise UserError(f"{setting}: no input file given")
        skipped: list[Path] = []
        named = list(named_files(inputs, setting, whole=input_format == "file", skipped=skipped))
        paths = [path for _, path in named]

        def hashed(path: Path) -> tuple[int, str]:
            try:
                if path.exists() and not path.is_file():
                    raise UserError(f"{setting}: {path} is not a file")
                return path.stat().st_size, sha256_file(path)
            except OSError as error:
                raise UserError(f"{setting}: cannot read {path}: {error.strerror}") from error

        found = (progress or FileProgress()).map(hashed, paths, lambda path: [path])
        records = [
            FileRecord(name=name, bytes=size, sha256=sha256)
            for (name, _), (size, sha256) in zip(named, found, strict=True)
        ]
        return cls(
            paths=tuple(paths),
            records=tuple(records),
            text_key=text_key,
            setting=setting,
            input_format=input_format,
            skipped=tuple(skipped),
        )

    def open(self, path: Path, bad_rows: BadRows | None = None) -> DocumentReader:
        """Return a reader of one of the files."""
        on_bad = partial(bad_rows.add, path) if bad_rows else None
        return DocumentReader(
            path, text_key=self.text_key, setting=self.setting, input_format=self.input_format, on_bad=on_bad
        )

    def formats(self) -> Counter[str]:
        """Count the files by format and compression. Raises UserError for an unsupported or ambiguous file."""
        found: Counter[str] = Counter()
        for path in self.paths:
            with self.open(path) as reader:
                found[f"{reader.format} ({reader.compression})" if reader.compression else reader.format] += 1
        return found

    def empty_files(self, max_bad_rows: int = 0) -> Iterator[Path]:
        """Yield the files without documents, such as a failed download leaves."""
        for path in self.paths:
            with self.open(path, BadRows(self.setting, max_bad_rows)) as reader:
                if next(reader.pieces(), None) is None:
                    yield path

    @property
    def size(self) -> int:
        """Bytes of all files as stored."""
        return sum(record.bytes for record in self.records)

    def batches(self) -> Iterator[tuple[int, list[str]]]:
        """(bytes read so far, documents), of all files, about a megabyte at a time."""
        before = 0
        for path, record in zip(self.paths, self.records, strict=True):
            batch: list[str] = []
            characters = 0
            with self.open(path) as reader:
                for document in reader:
                    batch.append(document)
                    characters += len(document)
                    if characters >= BATCH_CHARACTERS or len(batch) >= BATCH_DOCUMENTS:
                        yield before + reader.bytes_read, batch
                        batch, characters = [], 0
            before += record.bytes
            yield before, batch


def named_files(
    inputs: Sequence[str | Path],
    setting: str,
    is_prepared: bool = False,
    whole: bool = False,
    skipped: list[Path] | None = None,
) -> Iterator[tuple[str, Path]]:
    """Yield (name in the manifest, path) of every file. Raises UserError for an input that stands for no files.

    See `folder_files` for the other arguments.
    """
    skipped = [] if skipped is None else skipped
    listed = partial(folder_files, setting=setting, is_prepared=is_prepared, whole=whole, skipped=skipped)
    for given in inputs:
        try:
            files = _expand(given, setting, listed)
            if is_pattern(given):
                without_text = {file for _, file in files if is_skipped(file, whole)}
                skipped += sorted(without_text)
                files = [(name, file) for name, file in files if file not in without_text]
        except OSError as error:
            raise UserError(f"{setting}: cannot read {error.filename}: {error.strerror}") from error
        if not files:
            raise UserError(f"{setting}: no data files found at {given}")
        yield from files


def _expand(given: str | Path, setting: str, listed: Callable[[Path], list[Path]]) -> list[tuple[str, Path]]:
    if is_dataset_name(given):
        return [(f"{given}/{file.name}", file) for file in dataset_files(str(given), setting)]
    if is_pattern(given):
        return [
            named
            for match in matches(given)
            if match != Path(given)
            for named in _expand(match, setting, listed)
        ]
    path = assets.resolve(given)
    if path.is_dir():
        files = listed(path)
        return [(f"{path.name}/{os.path.relpath(file, path)}", file) for file in files]
    return [(source_name(given), path)]


def source_name(given: str | Path) -> str:
    """Return the name used in the manifest: ``bundled:NAME`` and ``hf:NAME`` unchanged, or a file's base name."""
    return str(given) if str(given).startswith(assets.PREFIX) or is_dataset_name(given) else Path(given).name
