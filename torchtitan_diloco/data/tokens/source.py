"""Describe and verify all token files of a source.

One stamp holds what is known about every file, so a job opens a verified source with one ``stat`` per file and index.
"""

import hashlib
import json
import logging
import os
import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.data.corpus import reading
from torchtitan_diloco.data.manifest import FileRecord
from torchtitan_diloco.data.selection import copies, incomplete
from torchtitan_diloco.data.stamp import SHARED_FOLDER, Stamp, beside
from torchtitan_diloco.data.tokens.formats import (
    MODULUS,
    TokenFile,
    index_of,
    read_header,
    require_consistent,
    scan,
)
from torchtitan_diloco.data.tokens.listing import (
    SETTING,
    Listings,
    Location,
    companions,
    find_files,
    unfinished_copies,
)
from torchtitan_diloco.data.tokens.megatron import megatron_files
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.util.files import cache_folder, write_whole
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

OWN_STAMP_BYTES = 1 << 26
"""A file of this size also has a stamp of its own, so that a job does not read it again when another file changes."""
_STATISTICS = ("zeros", "sums")  # stored apart from the other fields, because a stamp may lack them
_STORED = [field.name for field in fields(TokenFile) if field.name not in ("path", *_STATISTICS)]
_NAMED_SUSPICIONS = 20  # suspicions in one message

_LIST_FORMAT = 1
_NAMED_CHANGES = 5  # files in one message

_MOST_ZEROS = 1 << 16
"""Padding with the id 0 is shorter than this. In a small file, the limit is a tenth of the ids."""
_FEWEST_IDS = 512  # less is no evidence
_NAMED_FILES = 3  # files in one message

Group = frozenset[TokenFile]


class TokenSource:
    """The token files at ``path``, in name order. All methods raise UserError naming ``setting`` and the file at fault.

    ``update`` accepts files that differ from the source's file list, and ``accept`` overrules `suspicions`.
    """

    def __init__(
        self, path: str | Path, setting: str = SETTING, *, update: bool = False, accept: bool = False
    ) -> None:
        self.path = path
        self.file_list = FileList(path, setting)
        self._setting = setting
        self._update = update
        self._accept = accept
        self._has_scanned = False
        self._is_accepted = accept or (not update and self.file_list.is_accepted())
        self._paths = find_files(path, setting)
        if not update:
            self.file_list.require_names(self._paths)
        place = Location.of(path)
        try:
            with reading(Path(path), setting):
                has = Listings().has
                parts = [part for file in self._paths for part in _parts(file, has)]
                shared = place.root / SHARED_FOLDER / f"{place.key}.verified.json"
                self._stamp = Stamp(place.root / place.key, parts, shared)
        except Absent:
            for file in self._paths if self._paths[0].suffix == ".bin" else ():
                megatron_files(file, setting)  # its message explains the pair
            raise

    def is_verified(self) -> bool:
        """Return whether a job can use the source without reading all of it."""
        if self._stamp.read() is not None:
            return True
        with reading(Path(self.path), self._setting):
            return all(file_stamp(path).read() is not None for path in self._paths)

    def describe(self) -> list[TokenFile]:
        """Return the files without reading them in full. They have the results of a scan if the source has a stamp."""
        stored = self._stamp.read()
        return self._headers() if stored is None else self._restore(stored)

    def verify(self, *, force: bool = False) -> list[TokenFile]:
        """Return the scanned files, which are read in full unless they have a stamp. ``force`` ignores the stamps."""
        return self._restore(self._stamp.get(partial(self._scan, force), force=force))

    def suspicions(self, files: Sequence[TokenFile]) -> str:
        """Say why well-formed files seem half written, repeated or incomplete; "" if they do not.

        These are heuristics, so the result is also "" if the user has accepted the files.
        """
        if self._is_accepted:
            return ""
        is_listed = self.file_list.exists() and not self._update  # the list then shows what is missing
        found = [*([] if is_listed else _incomplete(self.path)), *repeated_text(files), *_zero_filled(files)]
        if not found:
            return ""
        lines = "\n".join(f"{self._setting}: {one}" for one in found[:_NAMED_SUSPICIONS])
        more = f", and {len(found) - _NAMED_SUSPICIONS} more such files" if found[_NAMED_SUSPICIONS:] else ""
        flags = "--update --accept" if self._update else "--accept"
        return Finding(
            f"{lines}{more}",
            f"if the files are sound, run `torchtitan-diloco data verify {shlex.quote(str(self.path))} "
            f"{flags}`",
        )

    def record(self, files: Sequence[TokenFile]) -> None:
        """End a verification, and store the file list if it is the first or an update."""
        self.file_list.write(files, replace=self._update, accepted=self._accept)
        if self._has_scanned:
            self._stamp.progress().finish()

    def _headers(self) -> list[TokenFile]:
        files = [read_header(path, self._setting) for path in self._paths]
        if self._is_accepted:  # the file list vouches for a file that ends within a document
            files = [replace(file, has_length=True) for file in files]
        require_consistent(files, self._setting)
        return files

    def _scan(self, force: bool) -> dict[str, Any]:
        headers = self._headers()
        logger.info("verifying the %d token file(s) of %s", len(headers), self.path)
        self._has_scanned = True

        def files_of(file: TokenFile) -> list[Path]:
            if self._has_own_stamp(file) and not force:
                return []  # the result may be an old stamp's, which a forced pass must not take for a reading
            return [file.path, *filter(os.path.exists, companions(file.path))]

        results = self._stamp.progress().map(partial(self._scan_file, force), headers, files_of)
        files = [
            replace(file, sha256=found["bin"], index_sha256=found["idx"], largest=found["largest"])
            for file, found in zip(headers, results, strict=True)
        ]
        for warning in duplicates(files):
            logger.warning("%s: %s", self._setting, warning)
        return {
            "files": [[getattr(file, name) for name in _STORED] for file in files],
            "statistics": [{name: found.get(name, []) for name in _STATISTICS} for found in results],
        }

    def _has_own_stamp(self, file: TokenFile) -> bool:
        return file.size >= OWN_STAMP_BYTES or len(self._paths) == 1

    def _scan_file(self, force: bool, file: TokenFile) -> dict[str, Any]:
        check = partial(scan, file, self._setting)
        if not self._has_own_stamp(file):
            return check()
        with reading(file.path, self._setting):
            return file_stamp(file.path).get(check, force=force)

    def _restore(self, stored: dict[str, Any]) -> list[TokenFile]:
        statistics = stored.get("statistics", [{}] * len(self._paths))
        files = [
            TokenFile(path=path, **dict(zip(_STORED, values, strict=True)), **more)
            for path, values, more in zip(self._paths, stored["files"], statistics, strict=True)
        ]
        if not self._update:
            self.file_list.require_contents(files)
        return files


def described_files(path: str | Path) -> list[TokenFile]:
    """Like `TokenSource.describe`, but empty if the source is absent or damaged."""
    with suppress(UserError):  # opening the source reports it
        return TokenSource(path).describe()
    return []


def file_stamp(path: Path) -> Stamp:
    """Return the stamp of one token file. Raises OSError."""
    name = path.with_suffix("") if path.suffix == ".bin" else path
    return Stamp(name, _parts(path), beside(path, "verified"))


def _parts(path: Path, has: Callable[[Path], bool] = os.path.lexists) -> list[Path]:
    """Return the files that a stamp covers. A loss mask that arrives after the verification must invalidate it."""
    index = index_of(path, has)
    masks = [mask for mask in companions(path)[2:] if has(mask) and mask.exists()]
    return [*([index] if index else []), path, *masks]


def duplicates(files: Sequence[TokenFile]) -> Iterator[str]:
    """Yield one warning if a few scanned files are copies of each other. More of them are among the `suspicions`."""
    if (found := _copies(files)) and found.severity != "error":
        yield found


def _copies(files: Sequence[TokenFile], held_out: Sequence[TokenFile] = ()) -> Finding | None:
    def records(group: Sequence[TokenFile]) -> list[FileRecord]:
        return [FileRecord(name=str(one.path), bytes=one.tokens, sha256=one.sha256) for one in group]

    return copies(records(files), records(held_out))


class FileList:
    """The names and hashes that a source's files had when it was first verified. A single file has a list only if accepted.

    A folder or a pattern says nothing about which files should be there. Without the list, a copy that lacks one, or a
    folder that a scratch purge has thinned out, would be a sound but different corpus. The list is stored in the source's
    folder, so that it is copied with the files, or in the user's cache if that folder is read-only.
    """

    def __init__(self, path: str | Path, setting: str = SETTING) -> None:
        self._path = path
        self._setting = setting
        self._place = Location.of(path)
        self._shared = self._place.root / f"{self._place.key}.json"
        where = hashlib.sha256(os.fsencode(self._place.root.resolve())).hexdigest()[:32]
        self._own = cache_folder() / f"{where}-{self._shared.name}"

    def require_names(self, paths: Sequence[Path]) -> None:
        """Raise UserError naming the files that are missing or new."""
        if (listed := self._read()) is None:
            return
        names = {self._place.name(path) for path in paths}
        if missing := listed.keys() - names:
            raise Absent(self._problem("lacks", missing, "copy the missing files again"))
        if added := names - listed.keys():
            raise UserError(
                self._problem(
                    "has gained",
                    added,
                    "move the new files to a folder of their own, which can be another source",
                )
            )

    def require_contents(self, files: Sequence[TokenFile]) -> None:
        """Raise UserError naming the scanned files that differ from the list."""
        listed = self._read() or {}
        found = self._entries(files)
        if changed := {name for name in listed if found.get(name) != listed[name]}:
            raise UserError(self._problem("has other contents in", changed, "copy these files again"))

    def write(self, files: Sequence[TokenFile], *, replace: bool = False, accepted: bool = False) -> None:
        """Store the list, unless there is one that is not to be replaced. Logs a warning if that fails."""
        is_due = replace if self.exists() else not self._place.is_single
        if not (is_due or accepted):
            return
        content = {"format": _LIST_FORMAT, "selection": self._place.selection, "files": self._entries(files)}
        if accepted:
            content["accepted"] = True
        data = json.dumps(content, indent=1).encode()
        try:
            write_whole(self._shared, [data])
        except OSError:
            try:
                self._own.parent.mkdir(parents=True, exist_ok=True)
                write_whole(self._own, [data])
            except OSError as error:
                logger.warning("cannot store the file list of %s (%s)", self._path, error)
        else:
            with suppress(OSError):  # usually there is no copy in the cache
                self._own.unlink()

    def exists(self) -> bool:
        return self._stored() is not None

    def is_accepted(self) -> bool:
        """Return whether the user has overruled the suspicions about the listed files."""
        if stored := self._stored():
            with suppress(OSError, ValueError, AttributeError, RecursionError):  # `_read` reports it
                return json.loads(stored.read_bytes()).get("accepted") is True
        return False

    def _entries(self, files: Sequence[TokenFile]) -> dict[str, list[str]]:
        return {self._place.name(file.path): [file.sha256, file.index_sha256] for file in files}

    def _stored(self) -> Path | None:
        return next(filter(os.path.exists, (self._own, self._shared)), None)

    def _read(self) -> dict[str, list[str]] | None:
        if (stored := self._stored()) is None:
            return None
        try:
            with reading(stored, self._setting):
                content = json.loads(stored.read_bytes())
            if content["format"] != _LIST_FORMAT:
                raise ValueError(
                    f"it has format {content['format']!r}, and this release reads {_LIST_FORMAT}"
                )
            return msgspec.convert(content["files"], dict[str, list[str]])
        except (ValueError, KeyError, TypeError, RecursionError, msgspec.ValidationError) as error:
            raise UserError(
                f"{self._setting}: {stored} is damaged ({error}); copy it again, or run {self._update}"
            ) from error

    @property
    def _update(self) -> str:
        return f"`torchtitan-diloco data verify {shlex.quote(str(self._path))} --update`"

    def _problem(self, verb: str, names: set[str], remedy: str) -> str:
        shown = first_names(sorted(names), _NAMED_CHANGES)
        return (
            f"{self._setting}: {self._path} {verb} {shown}, compared with {self._stored()}; {remedy}. If the "
            f"change is intended, run {self._update}, but a run cannot resume on a corpus whose tokens have changed "
            "(docs/guides/data.md#change-the-data-of-a-run)"
        )


def _zero_filled(files: Sequence[TokenFile]) -> Iterator[str]:
    """Name the scanned files with a long run of zeros, as a stopped writer leaves in a file of its final size."""
    for file in files:
        start, length = file.zeros or (0, 0)
        if length >= min(_MOST_ZEROS, max(_FEWEST_IDS, file.tokens // 10)):
            yield (
                f"{file.path} has {length:,} zeros in a row among its {file.tokens:,} ids, from byte "
                f"{file.offset + start * file.width:,} on, so it was not written in full; write or copy it again"
            )


def repeated_text(files: Sequence[TokenFile], held_out: Sequence[TokenFile] = ()) -> Iterator[Finding]:
    """Name equal files, or two sets of scanned files with the same tokens, such as a merged file and its parts.

    ``held_out`` are the files from which the held-out text comes, if not from all.
    """
    if (found := _copies(files, held_out)) and found.severity == "error":
        yield Finding(found.message, "move the copies away")
    distinct = {file.sha256: file for file in files if file.sums and file.tokens}
    for one, other in _equal_groups(list(distinct.values())):
        if (tokens := _totals(one)[0]) >= _FEWEST_IDS:
            first, second = (_named(file.path for file in group) for group in (one, other))
            yield Finding(
                f"the {tokens:,} tokens of {first} are also in {second}, so the text counts twice and held-out "
                "documents are trained on",
                "move one copy away, or select the other with a glob pattern",
            )
            return


def _incomplete(path: str | Path) -> Iterator[str]:
    if problem := incomplete(str(path), map(str, unfinished_copies(path))):
        yield problem


def _equal_groups(files: Sequence[TokenFile]) -> Iterator[tuple[Group, Group]]:
    """Compare single files, folders and numbered series with each other, and with the rest of each folder above."""
    folders: dict[Path, list[TokenFile]] = defaultdict(list)
    series: dict[tuple[Path, str], list[TokenFile]] = defaultdict(list)
    for file in files:
        series[file.path.parent, re.sub(r"\d+", "0", file.path.name)].append(file)
        for folder in file.path.parents:
            folders[folder].append(file)
    # Totals are doubled, so that a folder finds a group that is half of it.
    by_double: dict[tuple[int, ...], list[Group]] = defaultdict(list)
    candidates = [*folders.values(), *series.values(), *([file] for file in files)]
    for group in dict.fromkeys(map(frozenset, candidates)):
        by_double[_totals([*group, *group])].append(group)
    for whole in map(frozenset, folders.values()):
        yield from ((half, whole - half) for half in by_double.get(_totals(whole), ()) if half < whole)
    for groups in by_double.values():
        yield from ((one - other, other - one) for one, other in combinations(groups, 2))


def _totals(files: Iterable[TokenFile]) -> tuple[int, ...]:
    tokens, *sums = map(sum, zip(*((file.tokens, *file.sums) for file in files), strict=True))
    return tokens, *(each % MODULUS for each in sums)


def _named(paths: Iterable[Path]) -> str:
    return first_names(sorted(map(str, paths)), _NAMED_FILES)
