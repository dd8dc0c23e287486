"""Find the token files that a source's path names: one file, a folder or a glob pattern."""

import glob
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.data.divided.index import is_divided, typical_part
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.data.selection import (
    FORMATS,
    is_folder,
    is_unfinished,
    is_visible,
    names_below,
    require_one_format,
    require_one_split,
    token_files,
)
from torchtitan_diloco.data.tokens.megatron import is_megatron, megatron_paths
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.util.files import is_pattern

SETTING = "data.sources.path"
COMPANIONS = {".bin": (".idx",), ".ds": (".ds.index", ".ds.metadata", ".ds.loss"), ".npy": (".csv.gz",)}
"""The suffixes of the files that describe a token file. The first one lists its documents."""
FILE_LIST = "token_files"
"""Start of the name of a source's file list; see ``source.FileList``."""


@dataclass(frozen=True, slots=True)
class Location:
    """The folder ``root`` that holds all files of a source, and their ``selection`` in it.

    The selection is a file's name, a pattern, or "" for the whole folder.
    """

    root: Path
    selection: str
    is_single: bool = False

    @classmethod
    def of(cls, path: str | Path) -> "Location":
        given = Path(path)
        prefix = megatron_paths(given)
        if is_megatron(given) and any(map(os.path.isfile, prefix)):
            return cls(given.parent, prefix[1].name, is_single=True)
        if os.path.isdir(given):
            return cls(given, "")
        if not is_pattern(given):
            return cls(given.parent, (prefix[1] if is_megatron(given) else given).name, is_single=True)
        fixed = list(takewhile(lambda part: not is_pattern(part), given.parts))
        while os.path.isdir(Path(*given.parts[: len(fixed) + 1])):  # a folder may have brackets in its name
            fixed.append(given.parts[len(fixed)])
        return cls(Path(*fixed), Path(*given.parts[len(fixed) :]).as_posix())

    @property
    def key(self) -> str:
        """A name for what is stored about the source in ``root``."""
        if not self.selection:
            return FILE_LIST
        return f"{FILE_LIST}-{hashlib.sha256(os.fsencode(self.selection)).hexdigest()[:8]}"

    def name(self, file: Path) -> str:
        return file.relative_to(self.root).as_posix()


def is_token_source(path: str | Path) -> bool:
    """Return whether a path means token files. If nothing is there, its form decides."""
    if is_divided(path):
        return False
    if is_megatron(path):
        return True
    if os.path.isdir(path):
        with suppress(OSError):
            if not os.path.lexists(Path(path, FILE_NAME)):
                return any(
                    name.endswith((*FORMATS, ".idx")) and is_visible(name) for name in names_below(Path(path))
                )
        return False
    return Path(path).suffix in FORMATS or is_pattern(path)


def reads_token_files(source: DataSource) -> bool:
    """Like `is_token_source`, except that a corpus which is yet to be prepared may have any name."""
    if source.prepare_from and not os.path.exists(source.path):
        return is_megatron(source.path)
    return is_token_source(source.path)


def only_token_files(config: RunConfig) -> bool:
    """Return whether all training data is in token files, whose tokens are read unchanged."""
    # The files of a retired source may be gone.
    sources = [replace(one, path=typical_part(one.path)) for one in config.data.sources]
    sources = [one for one in sources if one.weight or os.path.exists(Path(one.path, FILE_NAME))]
    return bool(sources) and all(map(reads_token_files, sources))


def is_present(path: str | Path) -> bool:
    """Return whether anything that a source's path names is on this machine."""
    place = Location.of(path)
    if place.is_single:
        return os.path.exists(path) or os.path.exists(place.root / place.selection)
    return not place.selection or any(_matches(place))


def find_files(path: str | Path, setting: str = SETTING) -> list[Path]:
    """Return the files that hold a source's tokens, in name order.

    Raises:
        UserError: There is none, a companion is there without its tokens, or the files are not one corpus.
    """
    place = Location.of(path)
    if place.is_single:
        return [place.root / place.selection]
    try:
        names = token_files(_selected(place))
    except OSError as error:
        raise UserError(f"{setting}: cannot read {error.filename}: {error.strerror}") from error
    if not names:
        raise Absent(f"{setting}: {path} has no token files ({', '.join(FORMATS)})")
    require_one_format(names, f"{setting}: {path}")
    if not place.selection:
        require_one_split(names, f"{setting}: {path}")
    return [place.root / name for name in names]


def _selected(place: Location) -> Iterator[str]:
    """Yield the names of a selection's files, and of the visible ones in its folders. Raises OSError."""
    listings = Listings()
    for match in _matches(place):
        name = place.name(match)
        if match != place.root and not listings.is_folder(match):
            yield name
        else:
            prefix = "" if match == place.root else f"{name}/"
            yield from (prefix + inside for inside in names_below(match) if is_visible(inside))


class Listings:
    """Answers from one listing of each folder, where a ``stat`` per file would burden a metadata server."""

    def __init__(self) -> None:
        self._folders: dict[Path, dict[str, os.DirEntry[str]] | None] = {}

    def has(self, path: Path) -> bool:
        entries = self._entries(path.parent)
        return os.path.lexists(path) if entries is None else path.name in entries

    def is_folder(self, path: Path) -> bool:
        entry = (self._entries(path.parent) or {}).get(path.name)
        return path.is_dir() if entry is None else is_folder(entry)

    def _entries(self, folder: Path) -> dict[str, os.DirEntry[str]] | None:
        if folder not in self._folders:
            self._folders[folder] = None
            with (
                suppress(OSError),
                os.scandir(folder) as listing,
            ):  # a folder may allow access, but no listing
                self._folders[folder] = {entry.name: entry for entry in listing}
        return self._folders[folder]


def unfinished_copies(path: str | Path) -> list[Path]:
    """Return the dead links and the temporary files of copying tools that may stand for more files of a source."""
    place = Location.of(path)
    if place.is_single:
        return []
    found: set[Path] = set()
    with suppress(OSError):  # `find_files` reports it
        for match in _matches(place):
            found.update(map(match.joinpath, names_below(match)) if match.is_dir() else [match])
        if place.selection:
            pattern = Path(place.selection)
            for other in (f"{pattern}.*", f"{pattern.parent}/.{pattern.name}.*"):
                found.update(_matches(Location(place.root, other)))
            for folder in pattern.parents[:-1]:
                found.update(filter(_is_dead_link, _matches(Location(place.root, str(folder)))))
    return sorted(file for file in found if is_unfinished(file.name) or _is_dead_link(file))


def _is_dead_link(path: Path) -> bool:
    return not path.name.startswith(".") and not os.path.exists(path)


def companions(file: Path) -> list[Path]:
    """Return the paths of the files that may describe a token file."""
    return [file.with_name(file.stem + suffix) for suffix in COMPANIONS.get(file.suffix, ())]


def _matches(place: Location) -> Iterator[Path]:
    """Yield the files and folders of a selection. A pattern may also match the prefixes of Megatron files."""
    if not place.selection:
        yield place.root
        return
    is_complete = place.selection.endswith(("*", ".idx", *FORMATS))
    for pattern in [place.selection, *([] if is_complete else [f"{place.selection}.bin"])]:
        yield from (place.root / name for name in glob.iglob(pattern, root_dir=place.root, recursive=True))
