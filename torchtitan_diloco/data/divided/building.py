"""Write the index of a divided corpus, and make its parts: by tokenizing text, or by linking files that hold tokens."""

import hashlib
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from torchtitan_diloco.data import selection
from torchtitan_diloco.data.corpus import Corpus
from torchtitan_diloco.data.divided.index import (
    COMMON,
    INDEX,
    Division,
    File,
    Kind,
    is_divided,
    is_inside,
    load_division,
    part_folder,
)
from torchtitan_diloco.data.divided.parts import (
    NAMED,
    check_part,
    held_parts,
    missing_parts,
    repeats_across_parts,
    require_files,
    require_inputs,
    token_entries,
)
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.manifest import FILE_NAME, Counts, FileRecord
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.prepare import default_format
from torchtitan_diloco.data.preparing.sources import EVERY_FILE, Choice, Sources, is_dataset_name
from torchtitan_diloco.data.stamp import open_corpus, verify_once
from torchtitan_diloco.data.subsets import overlap
from torchtitan_diloco.data.tokens.listing import (
    Location,
    companions,
    is_token_source,
)
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Absent, UserError, os_reason
from torchtitan_diloco.util.files import appearing_folder, is_pattern, write_whole
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

_INPUT, _LIST, _OUTPUT = "--input", "--list", "--output"
_LINE = re.compile(r"(?:([0-9a-fA-F]{64})[ \t]+)?(\d{1,18})[ \t]+(\S.*)", re.ASCII)
_LONGEST_LINE = 1 << 13  # characters; Linux allows a path half of that
_ACCEPT = "give --accept if all its files are for training"
_EDIT_LIST = f"remove the other files from the list, or {_ACCEPT}"

Tokenize = Callable[[Sequence[Path], Path, Callable[[Sequence[FileRecord]], None]], object]
"""Prepares these inputs into this folder, after it has passed their records to the function.

Without inputs, it only compares its options with the corpus in the folder, as `prepare` does.
"""


def divide(
    given: str,
    output: Path,
    form: Format = "auto",
    *,
    accepts_copies: bool = False,
    choice: Choice = EVERY_FILE,
    setting: str = _INPUT,
) -> Division:
    """Divide a corpus on this machine. All its parts are made at once, unless it is text.

    Raises UserError. Equal files are treated as by `prepare`. ``setting`` names the input in messages.
    """
    root = Location.of(given).root
    if is_divided(given) or is_dataset_name(given):
        raise UserError(
            f"{setting}: {given} is not an undivided corpus on this machine; give its files, or {_LIST}"
        )
    if os.path.isdir(given) and output.resolve().is_relative_to(root.resolve()):
        raise UserError(f"{_OUTPUT}: {output} lies inside the input {given}; give another folder")
    make: Callable[[Sequence[File], Path], None] | None = None
    kind: Kind = "text"
    is_prepared = Path(given, FILE_NAME).is_file()
    has_tokens = not is_prepared and is_token_source(given) and not _is_text_pattern(given)
    if choice.exclude and (is_prepared or has_tokens):
        raise UserError(
            f"data.sources.exclude: applies to text, but {given} holds tokens; select its files with a pattern instead"
        )
    if is_prepared:
        manifest = verify_once(given, setting=setting)
        files = [
            File(one.name, one.bytes, one.sha256) for one in manifest.files if one.name.endswith(".arrow")
        ]
        kind = "prepared"
        make = partial(_link_prepared, open_corpus(root, setting=setting))
    elif has_tokens:
        source = TokenSource(given, setting)
        scanned = source.verify()
        if suspicions := source.suspicions(scanned):
            raise UserError(suspicions)
        files = [
            _with_companions(file, lambda name: (root / name).exists())
            for file in token_entries(scanned, root)
        ]
        kind = "tokens"
        make = partial(_link_tokens, root)
    else:
        hashes = choice.hashes or InputHashes.of_corpus(output)
        files = _hashed_text(given, root, form, replace(choice, hashes=hashes), setting)
        if form != "file":
            is_accepted = accepts_copies or is_pattern(given) or is_divided(output)
            names = [file.name for file in files]
            _check_overlap(names, f"{setting}: {given}", selection.BY_PATTERN, is_accepted=is_accepted)
    # The files of the other kinds have passed their own checks, or the user has accepted them.
    accepts_copies = accepts_copies or kind != "text" or is_pattern(given)
    division = Division.of(files, kind, setting)
    _store(division, output, setting, whole=form == "file", accepts_copies=accepts_copies)
    for number, part in enumerate(division.parts):
        if make and not part_folder(output, number).exists():
            _publish(partial(make, part), part_folder(output, number))
    return division


def _with_companions(file: File, exists: Callable[[Path], bool]) -> File:
    path = Path(file.name)
    found = [other for other in companions(path) if other.suffix == ".idx" or exists(other)]
    return msgspec.structs.replace(
        file, companions=tuple(other.name.removeprefix(path.stem) for other in found)
    )


def _is_text_pattern(given: str) -> bool:
    """Any pattern may name token files, so its matches decide."""
    place = Location.of(given)
    return (
        bool(place.selection)
        and not place.is_single
        and not any(
            file.suffix in selection.FORMATS
            for pattern in (place.selection, f"{place.selection}.bin", f"{place.selection}/**/*")
            for file in place.root.glob(pattern)
        )
    )


def _hashed_text(given: str, root: Path, form: Format, choice: Choice, setting: str) -> list[File]:
    found = Sources.find([given], "text", setting, form, choice)
    for warning in choice.idle_warnings():
        logger.warning("%s", warning)
    return [
        File(selection.name_below(root, path), record.bytes, record.sha256)
        for path, record in zip(found.paths, found.records, strict=True)
    ]


def _check_overlap(names: Sequence[str], where: str, way_out: str, *, is_accepted: bool) -> None:
    if (found := overlap(names)) is None:
        return
    if not is_accepted:
        raise selection.CopiedFiles(f"{where}: {found}, or {way_out}")
    logger.warning("%s: %s", where, found.message)


def divide_listed(listing: Path, output: Path, *, accept: bool = False) -> Division:
    """Divide the files in a list, whose lines are "[SHA256] BYTES NAME". Raises UserError.

    ``accept`` overrules what the names and sizes suggest about formats, splits and copies.
    """
    files = _read_list(listing)
    where = f"{_LIST}: {listing}"
    names = selection.token_files(filter(selection.is_visible, files))
    if not names:
        names = selection.listed_text(list(files), where, whole=False)
        if skipped := selection.text_files(files)[1]:
            logger.warning("%s", selection.skipped_note(list(map(Path, skipped))))
    if not accept:
        selection.require_one_dataset(names, files, where, _EDIT_LIST)
    _check_overlap(names, where, _ACCEPT, is_accepted=accept or is_divided(output))
    return divide_named(files, output, _LIST, where, accepts_copies=accept)


def divide_named(
    files: Mapping[str, File],
    output: Path,
    setting: str,
    where: str,
    *,
    whole: bool = False,
    accepts_copies: bool = False,
) -> Division:
    """Divide files that need not be here, and whose names the caller has checked. Raises UserError.

    ``where`` begins a message. With ``whole``, each file is a document.
    """
    store = partial(_store, output=output, setting=setting, whole=whole, accepts_copies=accepts_copies)
    tokens = [] if whole else selection.token_files(filter(selection.is_visible, files))
    if not tokens:
        texts = [files[name] for name in selection.listed_text(list(files), where, whole=whole)]
        return store(Division.of(texts, "text", setting))
    if absent := [name for name in tokens if name not in files]:
        raise UserError(
            f"{where} lacks {first_names(absent, NAMED)}, but has a file that describes it; add the one, or remove the other"
        )
    selection.require_one_format(tokens, where, "leave all but one of them out")
    chosen = [_with_companions(files[name], lambda path: path.as_posix() in files) for name in tokens]
    return store(Division.of(chosen, "tokens", setting))


def _read_list(listing: Path) -> dict[str, File]:
    """Return the files of a list by name. Raises UserError at its first bad line."""
    files: dict[str, File] = {}
    for number, line in enumerate(_lines(listing), 1):
        if not line.strip():
            continue
        match = _LINE.fullmatch(line.strip()) if len(line) < _LONGEST_LINE else None
        name = Path(match[3]).as_posix() if match else ""
        if not match or not is_inside(name) or name in files:
            raise UserError(
                f"{_LIST}: line {number} of {listing} is {line.strip()[:100]!r}; give each file once, as its size in "
                "bytes and its relative path, with an optional SHA-256 before them"
            )
        files[name] = File(name, int(match[2]), (match[1] or "").lower())
    return files


def _lines(listing: Path) -> Iterator[str]:
    """Yield lines of a bounded length, because the file may be a corpus that was given by mistake."""
    try:
        with open(listing, encoding="utf-8-sig") as file:
            yield from iter(partial(file.readline, _LONGEST_LINE), "")
    except (OSError, UnicodeError) as error:
        raise UserError(f"{_LIST}: cannot read {listing} as UTF-8 text ({error})") from error


def _store(
    division: Division, output: Path, setting: str, *, whole: bool = False, accepts_copies: bool = False
) -> Division:
    """Write the index. An existing one stays, because runs and other sites depend on it."""
    if found := selection.repeats(division.files, division.parts[COMMON], whole=whole):
        if found.severity == "error" and not (accepts_copies or is_divided(output)):
            raise selection.CopiedFiles(f"{setting}: {found.message}; leave the copies out")
        logger.warning("%s: %s", setting, found)
    try:
        output.mkdir(parents=True, exist_ok=True)
        if not any(entry.name[0] != "." for entry in output.iterdir()):
            write_whole(output / INDEX, [msgspec.json.format(msgspec.json.encode(division), indent=1)])
    except OSError as error:
        raise UserError(f"{_OUTPUT}: cannot write {output}: {os_reason(error)}") from error
    if not is_divided(output) or load_division(output, _OUTPUT) != division:
        raise UserError(f"{_OUTPUT}: {output} holds something else; give another folder")
    return division


def default_format_of_parts(output: Path) -> Format:
    """Return the one format of all parts, if the user names none. It follows the parts that exist. Raises UserError."""
    division = load_division(output, _OUTPUT)
    folders = [part_folder(output, number) for number in range(len(division.parts))]
    first = next(filter(os.path.exists, folders), folders[0])
    return default_format(first, (Path(file.name) for file in division.files))


def prepare_share(
    inputs: Sequence[str], output: Path, share: str, tokenize: Tokenize, setting: str = _INPUT
) -> list[Path]:
    """Make the missing parts of a share from the files below the one input, and return all its parts.

    The inputs of the parts that exist are not needed. ``setting`` names the input in messages. Raises UserError.
    """
    division = load_division(output, _OUTPUT)
    if len(inputs) != 1:
        raise UserError(f"{setting}: with --share, give the one folder that holds the files of `data files`")
    root = Location.of(inputs[0]).root
    numbers = held_parts(division, share, "--share")
    missing = missing_parts(output, division, share, _OUTPUT)
    if missing and division.kind == "prepared":
        raise UserError(
            f"{_OUTPUT}: {output} was divided after its preparation; copy its parts with `data push`"
        )
    if division.kind != "tokens":
        _require_options(output, division, tokenize)
    needed = [file for number in missing for file in division.parts[number]]
    if absent := [name for file in needed for name in file.names if not os.path.isfile(root / name)]:
        raise Absent(
            f"{setting}: {root} lacks {first_names(absent, NAMED)}; fetch the files that `data files` lists"
        )
    here = [File(file.name, (root / file.name).stat().st_size) for file in needed]
    require_files(needed, here, root, setting)
    for number in numbers:
        files, folder = division.parts[number], part_folder(output, number)
        if number in missing and division.kind == "tokens":
            _publish(partial(_link_checked, root, files, setting), folder)
        elif number in missing:
            check = partial(require_inputs, files, where=root, setting=setting)
            tokenize([root / file.name for file in files], folder, check)
        check_part(output, division, number, _OUTPUT, scan=True)
    folders = {number: part_folder(output, number) for number in numbers}
    if suspicion := repeats_across_parts(output, folders, share, _OUTPUT):
        logger.warning("%s", suspicion)
    return list(folders.values())


def _require_options(output: Path, division: Division, tokenize: Tokenize) -> None:
    """Raise UserError unless ``tokenize`` has the options of the first part here. `check_part` compares the others."""
    folders = [part_folder(output, number) for number in range(len(division.parts))]
    if made := next((folder for folder in folders if (folder / FILE_NAME).exists()), None):
        try:
            tokenize([], made, lambda records: None)
        except UserError as error:
            raise type(error)(
                f"{error}. To change an option, remove all parts of {output}, at every site"
            ) from error


def _publish(fill: Callable[[Path], None], target: Path) -> None:
    try:
        with appearing_folder(target, clean=False) as folder:
            fill(folder)
    except OSError as error:
        raise UserError(f"{_OUTPUT}: cannot write {target}: {os_reason(error)}") from error


def _link_tokens(root: Path, files: Sequence[File], folder: Path) -> None:
    for name in (name for file in files for name in file.names):
        _link(root / name, folder / name)


def _link_checked(root: Path, files: Sequence[File], setting: str, folder: Path) -> None:
    """Link downloaded files. A foreign one leaves no part behind."""
    _link_tokens(root, files, folder)
    require_files(files, token_entries(TokenSource(folder, setting).verify(), folder), root, setting)


def _link_prepared(whole: Corpus, files: Sequence[File], folder: Path) -> None:
    """Make a corpus of some data files of another. Their documents are not counted."""
    rows = whole.rows_by_file()
    sequences = sum(rows[file.name] for file in files)
    records = tuple(FileRecord(name=file.name, bytes=file.bytes, sha256=file.sha256) for file in files)
    manifest = replace(
        whole.manifest,
        counts=Counts(
            documents=0, sequences=sequences, tokens=sequences * whole.manifest.seq_len, dropped_tokens=0
        ),
        content_sha256=hashlib.sha256("".join(file.sha256 for file in files).encode()).hexdigest(),
        files=records,
        sources=records,
    )
    for file in files:
        _link(whole.path / file.name, folder / file.name)
    (folder / FILE_NAME).write_text(manifest.to_json(), encoding="utf-8")


def _link(file: Path, link: Path) -> None:
    """Prefer a hard link, which outlasts the original. Another file system or owner may rule that out."""
    link.parent.mkdir(parents=True, exist_ok=True)
    try:
        link.hardlink_to(file.resolve())
    except OSError:
        link.symlink_to(file.resolve())
