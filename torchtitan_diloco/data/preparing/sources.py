"""The input files of a corpus: locate and hash them, divide them into chunks, and compare them with a manifest."""

import glob
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa

from torchtitan_diloco import assets
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.data.manifest import FileRecord, Manifest, sha256_file
from torchtitan_diloco.data.preparing.documents import DocumentReader, datasets_files, row_groups
from torchtitan_diloco.data.preparing.formats import Format, format_suffix, is_binary_file
from torchtitan_diloco.data.preparing.parsers import BadRows
from torchtitan_diloco.data.splits import without_topics
from torchtitan_diloco.data.stamp import source_stamp
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.util.files import is_pattern

BATCH_CHARACTERS = 1 << 20
BATCH_DOCUMENTS = 4096

_DATASET_PREFIX = "hf:"
_HIDDEN = re.compile(r"\..*|__MACOSX|__pycache__", re.IGNORECASE)
METADATA = re.compile(
    r"_SUCCESS|_(common_)?metadata|(README|LICEN[CS]E)(\.\w+)?|dataset_infos?\.json", re.IGNORECASE
)
_MEDIA = re.compile(
    r"\.(png|jpe?g|gif|bmp|tiff?|webp|avif|heic|ico|mp[34]|m4a|wav|flac|ogg|mov|webm|otf|ttf|woff2?|pyc)",
    re.IGNORECASE,
)
_ATTACHMENTS = (".svg", ".eps", ".pdf", ".zip", ".docx", ".xlsx", ".pptx", ".so")
"""Skipped only beside whole text files. In a dataset, such a file may be a shard."""
_SPLIT_SUFFIXES = frozenset({"", ".txt", ".raw", ".tokens"})
"""Among whole files of only these types, one name such as test.txt marks a split."""
RECORD_SUFFIXES = frozenset({".jsonl", ".ndjson", ".csv", ".tsv"})
_TEXT_SUFFIXES = _SPLIT_SUFFIXES | RECORD_SUFFIXES | {".json", ".md", ".rst"}
"""Whole files of other types, such as test.py, are not named after splits."""
_SPLIT = re.compile(r"(?<![a-z])(train|test|val|valid|validation|dev)(?![a-z])")
_EVALUATION = re.compile(
    r"(?<![a-z ])(test|val|valid|validation|dev|eval|held_?out|holdout)(?=[_-]?\d|[./]|$)", re.I
)
"""Marks an evaluation split among files that name no split, as in NAME.val.jsonl. It must end a part of the path."""

CHUNK_BYTES = 16 << 20
_LINE_END = re.compile(rb"\n")
_BLANK_LINE = re.compile(rb"\n[ \t\r]*\n")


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
    """Expand folders, glob patterns and Hugging Face dataset names, and yield (name in the manifest, path) of every file.

    See `_folder_files` for the other arguments. Raises UserError for an input that stands for no files.
    """
    skipped = [] if skipped is None else skipped
    listed = partial(_folder_files, setting=setting, is_prepared=is_prepared, whole=whole, skipped=skipped)
    for given in inputs:
        try:
            files = _expand(given, setting, listed)
            if is_pattern(given):
                without_text = {file for _, file in files if _is_skipped(file, whole)}
                skipped += sorted(without_text)
                files = [(name, file) for name, file in files if file not in without_text]
        except OSError as error:
            raise UserError(f"{setting}: cannot read {error.filename}: {error.strerror}") from error
        if not files:
            raise UserError(f"{setting}: no data files found at {given}")
        yield from files


def _expand(given: str | Path, setting: str, listed: Callable[[Path], list[Path]]) -> list[tuple[str, Path]]:
    if is_dataset_name(given):
        return [(f"{given}/{file.name}", file) for file in _hub_dataset_files(str(given), setting)]
    if is_pattern(given):
        return [
            named
            for match in glob_matches(given)
            if match != Path(given)
            for named in _expand(match, setting, listed)
        ]
    path = assets.resolve(given)
    if path.is_dir():
        files = listed(path)
        return [(f"{path.name}/{os.path.relpath(file, path)}", file) for file in files]
    return [(_source_name(given), path)]


def _source_name(given: str | Path) -> str:
    """Return the name used in the manifest: ``bundled:NAME`` and ``hf:NAME`` unchanged, or a file's base name."""
    return str(given) if str(given).startswith(assets.PREFIX) or is_dataset_name(given) else Path(given).name


def is_dataset_name(given: str | Path) -> bool:
    return str(given).startswith(_DATASET_PREFIX) and not os.path.exists(given)


def glob_matches(pattern: str | Path) -> list[Path]:
    """Return the files that match, and the folders unless ``**`` already covers their files, in name order."""
    found = sorted({Path(name) for name in glob.glob(os.path.expanduser(pattern), recursive=True)})
    return [path for path in found if not ("**" in str(pattern) and path.is_dir())]


def is_saved_dataset(folder: Path) -> bool:
    """Return whether ``Dataset.save_to_disk`` wrote the folder. Its Arrow files identify a damaged one."""
    state = folder / "state.json"
    return state.is_file() and (any(folder.glob("*.arrow")) or b'"_data_files"' in state.read_bytes())


def _is_skipped(file: Path, whole: bool) -> bool:
    """Return whether a folder or a glob pattern leaves out this file, because it holds no plain text."""
    if not file.is_file() or format_suffix(file) in (".txt", ".md"):
        return False
    if _MEDIA.fullmatch(file.suffix):
        return True
    return whole and (file.suffix.lower() in _ATTACHMENTS or is_binary_file(file))


def _folder_files(
    folder: Path,
    setting: str,
    is_prepared: bool = False,
    whole: bool = False,
    skipped: list[Path] | None = None,
) -> list[Path]:
    """Return the shards below ``folder`` in name order. Raises UserError unless they form one dataset.

    Args:
        is_prepared: An earlier release has accepted the folder for a corpus that runs still need.
        whole: Each file is a document, as in a folder of notes or code. Its type is then free, and a README counts.
        skipped: Receives the pictures and other files without text.
    """
    files = _files_below(folder, setting, is_prepared, whole, [] if skipped is None else skipped)
    names = [file.relative_to(folder) for file in files if not METADATA.fullmatch(file.name)]
    if is_saved_dataset(folder):
        return files
    if whole and not _SPLIT_SUFFIXES.issuperset(map(format_suffix, names)):
        names = _paired_splits(names)
    kinds = {re.sub(r".*\d$", "", format_suffix(name)): name for name in names}  # a number is no extension
    splits = {split == "train": name for name in names for split in _SPLIT.findall(str(name))[:1]}
    if len(splits) < 2 and not is_prepared:
        plain = without_topics([str(name) for name in names])
        splits = {not _EVALUATION.search(text): name for text, name in zip(plain, names, strict=True)}
    for what, examples, alternative in (
        ("file types", {} if whole else kinds, ", or give --format file for notes or code"),
        ("training and evaluation splits", splits, ""),
    ):
        if len(examples) > 1:
            raise UserError(
                f"{setting}: {folder} mixes {what} ({', '.join(map(str, examples.values()))}); "
                f"select files with a quoted glob pattern{alternative}"
            )
    return files


def _paired_splits(names: Sequence[Path]) -> list[Path]:
    """Return a training and an evaluation text whose paths agree up to the split's name, or nothing.

    Among notes or code, a single name such as requirements-dev.txt means nothing, and neither do fixtures in tests/.
    """
    by_prefix: dict[str, dict[bool, Path]] = {}
    for name in names:
        found = _SPLIT.search(str(name))
        if found and format_suffix(name) in _TEXT_SUFFIXES and "tests" not in name.parts:
            pair = by_prefix.setdefault(str(name)[: found.start()], {})
            pair[found[0] == "train"] = name
            if len(pair) == 2:
                return list(pair.values())
    return []


def _files_below(
    folder: Path, setting: str, is_prepared: bool, whole: bool, skipped: list[Path]
) -> list[Path]:
    if is_saved_dataset(folder):
        return datasets_files(folder, setting)
    if (folder / "dataset_dict.json").exists():
        raise UserError(f"{setting}: {folder} holds a DatasetDict; give the sub-folder of one split")
    files = []
    for entry in sorted(folder.iterdir()):
        if _HIDDEN.fullmatch(entry.name) or (not whole and METADATA.fullmatch(entry.name)):
            continue
        if entry.is_dir():
            # A dataset's subfolder may hold splits, whatever its own name says.
            files += (_files_below if whole else _folder_files)(entry, setting, is_prepared, whole, skipped)
        elif _is_skipped(entry, whole):
            skipped.append(entry)
        else:
            files.append(entry)
    return files


def skipped_note(skipped: Sequence[Path]) -> str:
    kinds = ", ".join(sorted({path.suffix.lower() or "other" for path in skipped}))
    return f"note: skipped {len(skipped)} file(s) without plain text ({kinds}), such as {skipped[0]}"


def _hub_dataset_files(given: str, setting: str) -> list[Path]:
    """Load ``hf:NAME[:CONFIG[:SPLIT]]`` into the ``datasets`` cache and return its Arrow files."""
    # A slice such as train[:1%] is not accepted, since the cache files hold the whole split.
    spec = re.fullmatch(r"([^:]+)(?::([^:]*)(?::([\w.]+))?)?", given.removeprefix(_DATASET_PREFIX))
    if not spec:
        raise UserError(f"{setting}: {given} is not of the form hf:NAME[:CONFIG[:SPLIT]]")
    from datasets import load_dataset

    try:
        dataset = load_dataset(spec[1], spec[2] or None, split=spec[3] or "train")
    except Exception as error:  # datasets, the hub client and the file readers share no exception class
        raise UserError(f"{setting}: cannot load the dataset {given}: {error.__cause__ or error}") from error
    return [Path(file["filename"]) for file in dataset.cache_files]


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of a file (see DocumentReader), or None for the whole file. ``bytes`` is the input size, for progress."""

    path: Path
    part: tuple[int, int] | None
    bytes: int


def cut_into_chunks(sources: Sources, chunk_bytes: int = CHUNK_BYTES) -> list[Chunk]:
    """Split all files, in order, into chunks of whole documents and about ``chunk_bytes``, for parallel, resumable work.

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
    begin = 0
    weight = 0
    stored = max(1, sum(groups))
    for number, group in enumerate(groups, 1):
        weight += group
        if weight >= chunk_bytes or number == len(groups):
            yield Chunk(path, (begin, number), size * weight // stored)
            begin = number
            weight = 0


def workers_for(chunks: list[Chunk], jobs: int | None) -> int:
    """Processes to use: ``jobs``, or as many as this process has cores, but not more than there are chunks."""
    return max(1, min(jobs or len(os.sched_getaffinity(0)), len(chunks)))


@dataclass(frozen=True, kw_only=True, slots=True)
class SettingNames:
    """User-facing names of the arguments, for error messages."""

    input: str = "data.sources.prepare_from"
    output: str = "data.sources.path"
    tokenizer: str = "model.hf_assets_path"
    seq_len: str = "training.seq_len"


def check_seq_len(manifest: Manifest, path: str | Path, seq_len: int) -> None:
    """Raise UserError unless the corpus was made for this sequence length."""
    if manifest.seq_len != seq_len:
        raise UserError(
            Finding(
                f"{SettingNames().seq_len}: is {seq_len}, but the corpus {path} was prepared for {manifest.seq_len}",
                f"set it to {manifest.seq_len}, or prepare the corpus again in another folder",
            )
        )


def check_fits(manifest: Manifest, path: str | Path, tokenizer_dir: str | Path, seq_len: int) -> None:
    """Raise UserError unless the corpus was made for this sequence length and tokenizer."""
    check_seq_len(manifest, path, seq_len)
    if manifest.tokenizer.sha256 != tokenizer_sha256(assets.resolve(tokenizer_dir)):
        raise UserError(
            Finding(
                f"{SettingNames().tokenizer}: the tokenizer {tokenizer_dir} is not the one that the corpus {path} was "
                f"prepared with ({manifest.tokenizer.path})",
                "use that tokenizer, or prepare the corpus again in another folder",
            )
        )


def check_same_source(manifest: Manifest, path: str | Path, prepare_from: str) -> None:
    """Raise UserError unless the corpus was made from the current ``prepare_from``. A deleted source is accepted.

    Hashing is slow, so the hash is cached until the source's size or modification time changes (see ``stamp``).
    """
    if not _is_same_source(manifest, Path(path), prepare_from):
        made_from = ", ".join(f"{record.name} ({record.bytes} bytes)" for record in manifest.sources[:3])
        made_from += ", ..." * (len(manifest.sources) > 3)
        raise UserError(
            f"{SettingNames().input}: the corpus {path} was made from {made_from}, not from {prepare_from} as it is now; "
            "remove the corpus or give another path"
        )


def _is_same_source(manifest: Manifest, corpus: Path, prepare_from: str) -> bool:
    place = assets.resolve(prepare_from)
    if not place.exists() and not glob_matches(place):
        name = _source_name(prepare_from)  # for a folder, the manifest lists its files
        return all(
            f"{record.name}/".startswith(f"{name}/") or fnmatchcase(record.name.partition("/")[0], name)
            for record in manifest.sources
        )
    whole = manifest.input_format == "file"
    given = list(named_files([prepare_from], SettingNames().input, is_prepared=True, whole=whole))
    sizes = [(name, file.stat().st_size if file.exists() else -1) for name, file in given]
    if sizes != [(record.name, record.bytes) for record in manifest.sources]:
        return False
    files = [file for _, file in given]
    try:
        stamp = source_stamp(corpus, place, files)
        found = stamp.get(lambda: {"sha256": [sha256_file(file) for file in files]})
    except PermissionError:
        return True  # using the corpus does not require access to the source
    return bool(found["sha256"] == [record.sha256 for record in manifest.sources])
