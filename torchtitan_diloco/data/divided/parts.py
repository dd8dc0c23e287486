"""Compare the parts that a site stores with the index of their divided corpus."""

import os
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

from torchtitan_diloco.data.divided.index import COMMON, Division, File, load_division, part_folder
from torchtitan_diloco.data.manifest import FileRecord, Manifest, load_manifest, verify_sizes
from torchtitan_diloco.data.tokens.formats import TokenFile
from torchtitan_diloco.data.tokens.listing import SETTING
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.util.units import first_names

NAMED = 5
"""Files or parts in one message."""


def checked_parts(
    path: str | Path, share: str, setting: str = SETTING, *, scan: bool = False
) -> dict[int, Path]:
    """Return the folders of a share's parts, by number.

    Args:
        scan: Hash the token files that have no stamp. Otherwise, only their names and sizes are compared.

    Raises:
        UserError: A part or one of its files is missing, or is not the one in the index.
    """
    division = load_division(path, setting)
    folders = {number: part_folder(path, number) for number in held_parts(division, share, setting)}
    if missing := [folder.name for folder in folders.values() if not os.path.isdir(folder)]:
        raise Absent(
            f"{setting}: {path} lacks {first_names(missing, NAMED)} of its share; fetch them with `torchtitan-diloco "
            f"data push` or `data prepare`, and --share {shlex.quote(share or 'SHARE')}"
        )
    for number in folders:
        check_part(path, division, number, setting, scan=scan)
    return folders


def held_parts(division: Division, share: str, setting: str) -> list[int]:
    """Like `Division.held`. Raises UserError for a share that falls between two parts."""
    numbers = division.held(share)
    if share and numbers == [COMMON]:
        raise UserError(
            f'{setting}: the share "{share}" has none of the {len(division.parts)} parts; widen it'
        )
    return numbers


def missing_parts(path: str | Path, division: Division, share: str, setting: str) -> list[int]:
    """Return the parts of a share that have no folder. Raises UserError if another is damaged, as after a purge."""
    numbers = held_parts(division, share, "--share")
    missing = [number for number in numbers if not part_folder(path, number).exists()]
    for number in () if COMMON in missing else numbers:  # the others are compared with the common part
        if number not in missing:
            check_part(path, division, number, setting, scan=False)
    return missing


def check_part(path: str | Path, division: Division, number: int, setting: str, *, scan: bool) -> None:
    """Raise UserError unless a part has the files in the index, and was prepared as the common part was."""
    try:
        _compare_part(path, division, number, setting, scan=scan)
    except UserError as error:
        raise type(error)(
            f"{error}. To fetch the part again, remove {part_folder(path, number)}, and repeat `data push`, or `data files` "
            "and `data prepare`, with --share"
        ) from error


def _compare_part(path: str | Path, division: Division, number: int, setting: str, *, scan: bool) -> None:
    folder = part_folder(path, number)
    if division.kind == "tokens":
        source = TokenSource(folder, setting)
        found = token_entries(source.verify() if scan else source.describe(), folder)
        require_files(division.parts[number], found, folder, setting)
        return
    manifest = verify_sizes(folder, setting=setting)
    require_inputs(division.parts[number], manifest.sources, folder, setting)
    if _options(manifest) != _options(load_manifest(part_folder(path, COMMON), setting=setting)):
        raise UserError(
            f"{setting}: {folder} was prepared with another --tokenizer, --seq-len, --bos, --text-key or --format than "
            f"{part_folder(path, COMMON)}; remove it, and prepare it with the same options"
        )


def _options(manifest: Manifest) -> tuple[object, ...]:
    tokenizer = manifest.tokenizer
    return tokenizer.sha256, tokenizer.bos_id, manifest.seq_len, manifest.text_key, manifest.input_format


def token_entries(files: Iterable[TokenFile], root: Path) -> list[File]:
    return [
        File(file.path.relative_to(root).as_posix(), file.size, file.sha256, file.index_sha256)
        for file in files
    ]


def require_inputs(listed: Sequence[File], records: Sequence[FileRecord], where: Path, setting: str) -> None:
    """Like `require_files` for a manifest's inputs, which are in the index's order, but lack their folders."""
    names = [file.name for file in listed]
    if [Path(name).name for name in names] != [record.name for record in records]:
        names = [record.name for record in records]
    found = [File(name, record.bytes, record.sha256) for name, record in zip(names, records, strict=True)]
    require_files(listed, found, where, setting)


def require_files(listed: Sequence[File], found: Sequence[File], where: Path, setting: str) -> None:
    """Raise UserError naming the files that are missing, foreign or changed."""
    wanted = {file.name: file for file in listed}
    here = {file.name: file for file in found}
    problems = {
        "lacks": wanted.keys() - here.keys(),
        "has the foreign file(s)": here.keys() - wanted.keys(),
        "has other contents in": {
            name for name in wanted.keys() & here.keys() if wanted[name].contradicts(here[name])
        },
    }
    if clauses := [
        f"{verb} {first_names(sorted(names), NAMED)}" for verb, names in problems.items() if names
    ]:
        raise UserError(
            f"{setting}: {where} {' and '.join(clauses)}, compared with the index of the divided corpus; use the "
            "original files, and no others"
        )
