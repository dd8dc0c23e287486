"""The input files of a corpus: locate and hash them, and compare them with a manifest."""

import glob
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from torchtitan_diloco import assets
from torchtitan_diloco.config.patterns import Patterns
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data import selection
from torchtitan_diloco.data.hugging_face import ask, is_network_error
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.manifest import DATASET_DICT, DATASET_STATE, FILE_NAME, FileRecord, Manifest
from torchtitan_diloco.data.preparing.documents import datasets_files
from torchtitan_diloco.data.preparing.formats import Format, format_option, format_suffix, is_binary_file
from torchtitan_diloco.data.stamp import source_stamp
from torchtitan_diloco.data.tokens.listing import Location
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.util.files import is_pattern

_DATASET_PREFIX = "hf:"


@dataclass(frozen=True, kw_only=True)
class Choice:
    """Which files of an input count.

    Attributes:
        exclude: See ``data.sources.exclude``.
        names: The files below the input's one folder, in order, if the caller has selected and checked them.
        hashes: Where their hashes are kept, if not in the corpus's own cache.
    """

    exclude: tuple[str, ...] = ()
    names: Sequence[str] | None = None
    hashes: InputHashes | None = None
    _matched: set[str] = field(default_factory=set, init=False)

    @cached_property
    def _patterns(self) -> Patterns:
        return Patterns(self.exclude)

    def excludes(self, name: str) -> bool:
        found = self._patterns.selecting(name)
        self._matched.update(found)
        return bool(found)

    def idle_warnings(self) -> list[str]:
        """Name the exclusions that have matched no file so far. That is no error, since a site may delete such a file."""
        return [
            f'data.sources.exclude: "{pattern}" matches no file; give its path below the folder of prepare_from'
            for pattern in self.exclude
            if pattern not in self._matched
        ]


EVERY_FILE = Choice()


@dataclass(frozen=True, kw_only=True)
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
        choice: Choice = EVERY_FILE,
        *,
        checked: bool = True,
    ) -> "Sources":
        """Expand the inputs as `named_files` does, and hash the files whose hashes are unknown. Raises UserError."""
        if not inputs:
            raise UserError(f"{setting}: no input file given")
        skipped: list[Path] = []
        whole = input_format == "file"
        named = list(
            named_files(inputs, setting, whole=whole, skipped=skipped, checked=checked, choice=choice)
        )
        paths = [path for _, path in named]
        found = (choice.hashes or InputHashes()).of(paths, setting)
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

    @cached_property
    def size(self) -> int:
        """Bytes of all files as stored."""
        return sum(record.bytes for record in self.records)


def named_files(
    inputs: Sequence[str | Path],
    setting: str,
    *,
    whole: bool = False,
    skipped: list[Path] | None = None,
    checked: bool = True,
    choice: Choice = EVERY_FILE,
) -> Iterator[tuple[str, Path]]:
    """Expand folders, glob patterns and Hugging Face dataset names, and yield (name in the manifest, path) of every file.

    Args:
        whole: Each file is a document, as in a folder of notes or code. Its type is then free, and a README counts.
        skipped: Receives the pictures and other files without text.
        checked: Refuse a folder that is not one dataset. The files of an existing corpus are only compared with it.

    Raises:
        UserError: An input stands for no files, or fails the checks.
    """
    skipped = [] if skipped is None else skipped
    for given in inputs:
        try:
            root = Location.of(assets.resolve(given)).root if choice.exclude else Path()
            listed = partial(
                _folder_files,
                setting=setting,
                whole=whole,
                skipped=skipped,
                checked=checked and choice.names is None,
                choice=choice,
                root=root,
            )
            files = _expand(given, setting, listed)
            if choice.exclude and not os.path.isdir(given):
                files = [one for one in files if not choice.excludes(selection.name_below(root, one[1]))]
            if is_pattern(given):
                without_text = {
                    file
                    for _, file in files
                    if selection.is_media(file.name, whole=whole) or (whole and _is_binary(str(file)))
                }
                skipped += sorted(without_text)
                files = [(name, file) for name, file in files if file not in without_text]
        except OSError as error:
            raise UserError(f"{setting}: cannot read {error.filename}: {error.strerror}") from error
        if not files:
            raise UserError(f"{setting}: no data files found at {given}")
        yield from files


def first_text_file(given: str, choice: Choice, *, whole: bool) -> Path | None:
    """Return an input's first file, if it is text on this machine. The preparation reports any other problem."""
    if is_dataset_name(given) or os.path.exists(Path(given, FILE_NAME)):
        return None
    try:
        files = [file for _, file in named_files([given], "", whole=whole, choice=choice)]
    except UserError:
        return None
    has_tokens = not whole and selection.token_files(file.name for file in files)
    return files[0] if files[0].is_file() and not has_tokens else None


def _expand(given: str | Path, setting: str, listed: Callable[[Path], list[str]]) -> list[tuple[str, Path]]:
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
        return [(f"{path.name}/{name}", path / name) for name in listed(path)]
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
    state = folder / DATASET_STATE
    return state.is_file() and (any(folder.glob("*.arrow")) or b'"_data_files"' in state.read_bytes())


def _is_binary(file: str) -> bool:
    """Return whether a file among whole documents turns out to hold no plain text."""
    return format_suffix(file) not in (".txt", ".md") and os.path.isfile(file) and is_binary_file(Path(file))


def _folder_files(
    folder: Path, setting: str, whole: bool, skipped: list[Path], checked: bool, choice: Choice, root: Path
) -> list[str]:
    """Return the names of the shards below ``folder`` in order. See `named_files`. Exclusions are relative to ``root``."""
    prefix = "" if folder == root or not choice.exclude else f"{selection.name_below(root, folder)}/"

    def kept(names: Iterable[str]) -> list[str]:
        return [name for name in names if not choice.excludes(prefix + name)]

    if choice.names is not None:
        found = list(choice.names)
    elif (saved := _saved_names(folder, setting)) is not None:
        return kept(saved)
    else:
        found = kept(selection.names_below(folder, partial(_saved_names, setting=setting)))
    names, media = selection.text_files(found, whole=whole)
    binary = {name for name in names if whole and _is_binary(f"{folder}/{name}")}
    names = [name for name in names if name not in binary]
    skipped += [folder / name for name in sorted([*media, *binary])]
    if checked:
        remedy = selection.BY_PATTERN + (
            "" if whole else f", or for notes or code give {format_option('file')}"
        )
        selection.require_one_dataset(names, found, f"{setting}: {folder}", remedy, whole=whole)
    return names


def _saved_names(folder: Path, setting: str) -> list[str] | None:
    """Return the files of a folder from ``Dataset.save_to_disk``, or None for any other folder."""
    if is_saved_dataset(folder):
        return [os.path.relpath(file, folder) for file in datasets_files(folder, setting)]
    if (folder / DATASET_DICT).exists():
        raise UserError(f"{setting}: {folder} holds a DatasetDict; give the sub-folder of one split")
    return None


def _hub_dataset_files(given: str, setting: str) -> list[Path]:
    """Load ``hf:NAME[:CONFIG[:SPLIT]]`` into the ``datasets`` cache and return its Arrow files."""
    # A slice such as train[:1%] is not accepted, since the cache files hold the whole split.
    spec = re.fullmatch(r"([^:]+)(?::([^:]*)(?::([\w.]+))?)?", given.removeprefix(_DATASET_PREFIX))
    if not spec:
        raise UserError(f"{setting}: {given} is not of the form hf:NAME[:CONFIG[:SPLIT]]")
    from datasets import load_dataset

    def load() -> Any:
        try:
            return load_dataset(spec[1], spec[2] or None, split=spec[3] or "train")
        except Exception as error:  # datasets, the hub client and the file readers share no exception class
            if is_network_error(error):
                raise
            reason = error.__cause__ or error
            raise UserError(f"{setting}: cannot load the dataset {given}: {reason}") from error

    dataset = ask(setting, given, load)
    return [Path(file["filename"]) for file in dataset.cache_files]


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


def check_same_source(manifest: Manifest, path: str | Path, prepare_from: str, choice: Choice) -> None:
    """Raise UserError unless the corpus was made from the current ``prepare_from``. A deleted source is accepted.

    Hashing is slow, so the hash is cached until the source's size or modification time changes (see ``stamp``).
    """
    if not _is_same_source(manifest, Path(path), prepare_from, choice):
        made_from = ", ".join(f"{record.name} ({record.bytes} bytes)" for record in manifest.sources[:3])
        made_from += ", ..." * (len(manifest.sources) > 3)
        raise UserError(
            f"{SettingNames().input}: the corpus {path} was made from {made_from}, not from {prepare_from} as it is now; "
            "remove the corpus or give another path"
        )


def _is_same_source(manifest: Manifest, corpus: Path, prepare_from: str, choice: Choice) -> bool:
    place = assets.resolve(prepare_from)
    if not place.exists() and not glob_matches(place):
        name = _source_name(prepare_from)  # for a folder, the manifest lists its files
        return all(
            f"{record.name}/".startswith(f"{name}/") or fnmatchcase(record.name.partition("/")[0], name)
            for record in manifest.sources
        )
    whole = manifest.input_format == "file"
    given = list(named_files([prepare_from], SettingNames().input, whole=whole, checked=False, choice=choice))
    if [name for name, _ in given] != [record.name for record in manifest.sources]:
        return False
    files = [file for _, file in given]
    try:
        stamp = source_stamp(corpus, place, files)
        if (found := stamp.read()) is None:
            if [file.stat().st_size for file in files] != [record.bytes for record in manifest.sources]:
                return False
            if not all(os.access(file, os.R_OK) for file in files):
                return True
            hashes = choice.hashes or InputHashes()
            found = stamp.get(
                lambda: {"sha256": [sha256 for _, sha256 in hashes.of(files, SettingNames().input)]}
            )
    except FileNotFoundError:  # a dead link
        return False
    except PermissionError:
        return True  # using the corpus does not require access to the source
    return bool(found["sha256"] == [record.sha256 for record in manifest.sources])
