"""Describe and verify all token files of a source.

One stamp holds what is known about every file, so a job opens a verified source with one ``stat`` per file.
"""

import logging
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from torchtitan_diloco.data.mapping import reading
from torchtitan_diloco.data.stamp import SHARED_FOLDER, Stamp, beside
from torchtitan_diloco.data.tokens.file_list import FileList
from torchtitan_diloco.data.tokens.formats import TokenFile, index_of, read_header, require_consistent, scan
from torchtitan_diloco.data.tokens.listing import SETTING, Location, companions, find_files
from torchtitan_diloco.data.tokens.megatron import megatron_files
from torchtitan_diloco.data.tokens.suspicions import incomplete, repeated_text, zero_filled
from torchtitan_diloco.errors import Absent, Finding, UserError

logger = logging.getLogger(__name__)

OWN_STAMP_BYTES = 1 << 26
"""A file of this size also has a stamp of its own, so that a job does not read it again when another file changes."""
_STATISTICS = ("zeros", "sums")  # stored apart, because release 0.5.0 reads the same stamps
_STORED = [field.name for field in fields(TokenFile) if field.name not in ("path", *_STATISTICS)]
_NAMED = 20  # suspicions in one message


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
                parts = [part for file in self._paths for part in _parts(file)]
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
        """Say why the files seem half written, repeated or incomplete; "" if they do not, or were accepted."""
        if self._is_accepted:
            return ""
        is_listed = self.file_list.exists() and not self._update  # the list then shows what is missing
        found = [*([] if is_listed else incomplete(self.path)), *repeated_text(files), *zero_filled(files)]
        if not found:
            return ""
        lines = "\n".join(f"{self._setting}: {one}" for one in found[:_NAMED])
        more = f", and {len(found) - _NAMED} more such files" if found[_NAMED:] else ""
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
    with suppress(UserError):
        return TokenSource(path).describe()
    return []


def file_stamp(path: Path) -> Stamp:
    """Return the stamp of one token file. Raises OSError."""
    name = path.with_suffix("") if path.suffix == ".bin" else path
    return Stamp(name, _parts(path), beside(path, "verified"))


def duplicates(files: Sequence[TokenFile]) -> Iterator[str]:
    """Yield one warning if scanned files are copies of each other."""
    first: dict[str, TokenFile] = {}
    copies = [file for file in files if file.tokens and first.setdefault(file.sha256, file) is not file]
    if copies:
        yield Finding(
            f"{len(copies)} file(s) repeat another, so an epoch has their tokens twice: {copies[0].path} equals "
            f"{first[copies[0].sha256].path}",
            "remove the copies before a new run",
        )


def _parts(path: Path) -> list[Path]:
    """Return the files that a stamp covers. A loss mask that arrives after the verification must invalidate it."""
    index = index_of(path)
    masks = filter(os.path.exists, companions(path)[2:])
    return [*([index] if index else []), path, *masks]
