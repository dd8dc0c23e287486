"""The file list of a source: the names and hashes that its files had when it was first verified.

A folder or a pattern says nothing about which files should be there. Without the list, a copy that lacks one, or a folder
that a scratch purge has thinned out, would be a sound but different corpus. The list is stored in the source's folder, so
that it is copied with the files, or in the user's cache if that folder is read-only.
"""

import hashlib
import json
import logging
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.data.mapping import reading
from torchtitan_diloco.data.tokens.formats import TokenFile
from torchtitan_diloco.data.tokens.listing import SETTING, Location
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.paths import cache_folder
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)
FORMAT = 1
_NAMED = 5  # files in one message


class FileList:
    """The stored list of the source at ``path``. A source of one file has one only if it was accepted."""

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
        listed, found = self._read() or {}, self._entries(files)
        if changed := {name for name in listed if found.get(name) != listed[name]}:
            raise UserError(self._problem("has other contents in", changed, "copy these files again"))

    def write(self, files: Sequence[TokenFile], *, replace: bool = False, accepted: bool = False) -> None:
        """Store the list, unless there is one that is not to be replaced. Logs a warning if that fails."""
        is_due = replace if self.exists() else not self._place.is_single
        if not (is_due or accepted):
            return
        content = {"format": FORMAT, "selection": self._place.selection, "files": self._entries(files)}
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
            with suppress(OSError):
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
            if content["format"] != FORMAT:
                raise ValueError(f"it has format {content['format']!r}, and this release reads {FORMAT}")
            return msgspec.convert(content["files"], dict[str, list[str]])
        except (ValueError, KeyError, TypeError, RecursionError, msgspec.ValidationError) as error:
            raise UserError(
                f"{self._setting}: {stored} is damaged ({error}); copy it again, or run {self._update}"
            ) from error

    @property
    def _update(self) -> str:
        return f"`torchtitan-diloco data verify {shlex.quote(str(self._path))} --update`"

    def _problem(self, verb: str, names: set[str], remedy: str) -> str:
        shown = first_names(sorted(names), _NAMED)
        return (
            f"{self._setting}: {self._path} {verb} {shown}, compared with {self._stored()}; {remedy}. If the "
            f"change is intended, run {self._update}, but a run cannot resume on a corpus whose tokens have changed "
            "(docs/guides/data.md#change-the-data-of-a-run)"
        )
