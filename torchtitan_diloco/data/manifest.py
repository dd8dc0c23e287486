"""The ``manifest.json`` of a prepared corpus: contents, identity and integrity checks."""

import hashlib
import json
import re
import shlex
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from pathlib import Path

import msgspec

from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.errors import Finding, UserError, os_reason
from torchtitan_diloco.util.schema import Natural

FORMAT_VERSION = 1
FILE_NAME = "manifest.json"

_DATA_FILE = re.compile(r"data-\d{5}\.arrow")
# Files written by Hugging Face's Dataset.save_to_disk and DatasetDict.save_to_disk.
DATASET_STATE = "state.json"
DATASET_DICT = "dataset_dict.json"


@dataclass(frozen=True, kw_only=True, slots=True)
class FileRecord:
    """One file: name (no folder), size in bytes, SHA-256 as hex."""

    name: str
    bytes: Natural
    sha256: str


@dataclass(frozen=True, kw_only=True, slots=True)
class TokenizerRecord:
    """The tokenizer of the corpus."""

    sha256: str
    """See config.tokenizer.tokenizer_sha256."""
    path: str
    """As given when the corpus was prepared; informational only."""
    vocab_size: Natural
    """Largest id plus one."""
    bos_id: Natural | None
    """None if the tokenizer names no BOS token, or the documents were prepared without it."""
    eos_id: Natural
    settings_sha256: str = ""
    """See ``CorpusTokenizer.settings_sha256``; "" in a corpus from before 1.0. It takes no part in the digest."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Counts:
    """Packing statistics."""

    documents: Natural
    sequences: Natural
    tokens: Natural
    """Predictions (labels) in all sequences: sequences x seq_len."""
    dropped_tokens: Natural
    """Predictions left out because they filled no whole sequence: fewer than seq_len."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Manifest:
    """Metadata of a prepared corpus."""

    format_version: Natural
    seq_len: Natural
    dtype: str
    """"uint16" or "uint32", little-endian."""
    tokenizer: TokenizerRecord
    counts: Counts
    content_sha256: str
    """Hash of the tokens and document starts, independent of the file format; see prepare."""
    text_key: str
    files: tuple[FileRecord, ...] = field(default=())
    """Files of the corpus folder, without the manifest."""
    sources: tuple[FileRecord, ...] = field(default=())
    """Files the corpus was made from, in order."""
    input_format: str = "auto"
    """The requested format."""

    @property
    def digest(self) -> str:
        """SHA-256 that is equal on two machines exactly when both train on the same sequences with the same tokenizer.

        Paths, file names, versions of libraries and times take no part.
        """
        record = [
            self.format_version,
            self.seq_len,
            self.dtype,
            self.tokenizer.sha256,
            asdict(self.counts),
            self.content_sha256,
        ]
        return hashlib.sha256(json.dumps(record, sort_keys=True).encode()).hexdigest()

    def row_length(self, seq_len: int) -> int:
        """Return the length of the rows from which sequences of ``seq_len`` are read: its own, if they can be joined."""
        return self.seq_len if self.seq_len and seq_len % self.seq_len == 0 else seq_len

    def to_json(self) -> str:
        """Text of manifest.json; the same for equal manifests."""
        record = msgspec.to_builtins(self) | {"digest": self.digest}
        return json.dumps(record, indent=2, sort_keys=True) + "\n"


def sha256_file(path: Path) -> str:
    """SHA-256 of a file as hex, read in pieces."""
    hashed = hashlib.sha256()
    with open(
        path, "rb", buffering=0
    ) as file:  # ``file_digest`` would clear a large buffer for each small file
        while piece := file.read(1 << 18):
            hashed.update(piece)
    return hashed.hexdigest()


class _Versioned(msgspec.Struct):
    """The field that the manifests of all format versions have."""

    format_version: Natural


@lru_cache(maxsize=1)
def _parse(text: str) -> Manifest | int:
    """Return the manifest, or its format version if that is another. Opening a corpus asks several times in a row."""
    data = json.loads(text)
    version = msgspec.convert(data, _Versioned).format_version
    if version != FORMAT_VERSION:
        return version
    digest = data.pop("digest", None)
    manifest = msgspec.convert(data, Manifest)
    # msgspec fills in a dataclass's defaults, and ignores unknown fields.
    for name in sorted({*data, "input_format"} ^ Manifest.__dataclass_fields__.keys()):
        raise ValueError(f"{name} is {'unknown' if name in data else 'missing'}")
    if manifest.digest != digest:
        raise ValueError("its digest does not match its contents")
    # The digest does not cover the file list.
    if not any(record.name.endswith(".arrow") for record in manifest.files):
        raise ValueError("files names no data files")
    return manifest


def is_manifest(file: Path) -> bool:
    """Return whether the file is a corpus manifest, possibly damaged, rather than an unrelated file of that name."""
    try:
        return "format_version" in json.loads(file.read_text(encoding="utf-8"))
    except (OSError, ValueError, TypeError, RecursionError):
        return False


def load_manifest(path: str | Path, *, setting: str = "data.sources.path") -> Manifest:
    """The manifest of the corpus folder `path`.

    Raises UserError naming `setting` when there is none, or it is damaged or of another format version.
    """
    file = Path(path) / FILE_NAME
    try:
        found = _parse(file.read_text(encoding="utf-8"))
        if isinstance(found, int):
            raise UserError(
                Finding(
                    f"{setting}: {path} has format version {found}, this release reads {FORMAT_VERSION}",
                    "prepare it again",
                )
            )
        return found
    except (FileNotFoundError, NotADirectoryError) as error:
        raise UserError(f"{setting}: no prepared corpus at {path}: {missing_corpus_remedy(path)}") from error
    except OSError as error:
        raise UserError(f"{setting}: cannot read {file}: {os_reason(error)}") from error
    except (ValueError, RecursionError) as error:
        raise UserError(
            Finding(f"{setting}: {file} is damaged ({error})", f"remove {path} and prepare it again")
        ) from error


def verify(
    path: str | Path, *, setting: str = "data.sources.path", progress: FileProgress | None = None
) -> Manifest:
    """Read every byte of the corpus and compare sizes and hashes with the manifest. ``progress`` lets it resume.

    Raises UserError with one line per missing or changed file.
    """
    manifest = verify_sizes(path, setting=setting)
    progress = progress or FileProgress()

    def check(record: FileRecord) -> None:
        file = Path(path, record.name)
        try:
            if sha256_file(file) != record.sha256:
                raise UserError(f"{file} has changed: its SHA-256 is not {record.sha256}")
        except OSError as error:
            raise UserError(f"{file} cannot be read: {error.strerror}") from error

    try:
        progress.map(check, manifest.files, lambda record: [Path(path, record.name), Path(path, FILE_NAME)])
    except UserError as error:
        _raise_damage([str(error)], path, setting)
    progress.finish()
    return manifest


def verify_sizes(path: str | Path, *, setting: str = "data.sources.path") -> Manifest:
    """As ``verify``, without reading the files: finds those that are missing or were cut off."""
    manifest = load_manifest(path, setting=setting)
    _raise_damage(_wrong_sizes(manifest, Path(path)), path, setting)
    return manifest


def _wrong_sizes(manifest: Manifest, path: Path) -> list[str]:
    problems = []
    for record in manifest.files:
        file = path / record.name
        try:
            size = file.stat().st_size
            if size != record.bytes:
                problems.append(f"{file} has {size} bytes instead of {record.bytes}")
        except OSError as error:
            problems.append(f"{file} cannot be read: {error.strerror}")
    return problems


def _raise_damage(problems: list[str], path: str | Path, setting: str) -> None:
    if problems:
        message = "\n".join([*problems, f"{setting}: {path} is damaged"])
        raise UserError(
            Finding(
                message, "copy these files from another site, or remove it and prepare it again", key=setting
            )
        )


def missing_corpus_remedy(
    path: str | Path, *, tokenizer: str | Path = "TOKENIZER", seq_len: int | str = "N"
) -> str:
    """Say what to do if ``path`` holds no prepared corpus. The suggested command leaves any input there in place."""
    there = Path(path)
    words = ["--tokenizer", str(tokenizer), "--seq-len", str(seq_len)]
    if holds_corpus_files(there):
        again = ["data", "prepare", "--input", "FILE", *words, "--output", str(path)]
        return (
            "the folder holds a corpus without its manifest.json; copy that back (`torchtitan-diloco data verify "
            f"{shlex.quote(str(path))}` checks the rest), or remove the folder and run "
            f"`torchtitan-diloco {shlex.join(again)}`"
        )
    source = "FILE"
    output = str(path)
    if (split := _dataset(there)) is not None:
        what = "it is a folder of Hugging Face datasets"
        source = str(split)
    elif there.is_file():
        what = "it is a file"
        source = str(there)
    elif there.is_dir() and any(there.iterdir()):
        what = "the folder holds something else"
        output = "FOLDER"
    else:
        what = "nothing is there"
    if source != "FILE":
        output = str(there.with_name(f"{there.name}-prepared"))
    then = f", and give {output}" if output != str(path) else ""
    words = ["--input", source, *words, "--output", output]
    return f"{what}; run `torchtitan-diloco data prepare {shlex.join(words)}`{then}"


def holds_corpus_files(folder: Path) -> bool:
    """Return whether `data prepare` wrote the files. Names written by `datasets` include the file count."""
    return any(_DATA_FILE.fullmatch(file.name) for file in folder.glob("data-*.arrow"))


def _dataset(folder: Path) -> Path | None:
    """Return the Hugging Face dataset folder or its first split, or None for any other folder."""
    if (folder / DATASET_STATE).is_file():
        return folder
    try:
        splits = json.loads((folder / DATASET_DICT).read_text())["splits"]
        return folder / str(splits[0])
    except (OSError, ValueError, KeyError, TypeError, IndexError, RecursionError):
        return None
