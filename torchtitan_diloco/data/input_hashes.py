"""The SHA-256 of input files, each of which is read again only after it has changed."""

import json
import os
import stat
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path

from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.data.manifest import sha256_file
from torchtitan_diloco.data.stamp import beside, cached_stamp
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.files import Lines


class InputHashes:
    """A cache with one JSON line per version of a file. It reads all ``places``, and extends the first that it can."""

    def __init__(self, *places: Path) -> None:
        self._places = places

    @classmethod
    def of_corpus(cls, corpus: Path, *, is_shared: bool = False) -> "InputHashes":
        """Return the cache of a corpus's inputs. A shared one lies beside it, for jobs without the home folder."""
        own = cached_stamp(corpus / "inputs").with_suffix(".jsonl")
        return cls(beside(corpus, "inputs").with_suffix(".jsonl"), own) if is_shared else cls(own)

    @cached_property
    def _known(self) -> dict[str, str]:
        return {version: sha256 for place in self._places for version, sha256 in read_hashes(place).items()}

    def known(self, status: os.stat_result) -> str:
        """Return the hash of the file that has this ``stat``; "" if it would have to be read."""
        return self._known.get(_version(status), "")

    def add(self, path: Path, sha256: str) -> None:
        """Note the hash that the caller has just computed. Raises OSError if the file is missing."""
        with ExitStack() as stack:
            self._note(path.stat(), sha256, self._open(stack))

    def of(self, paths: Sequence[Path], setting: str) -> list[tuple[int, str]]:
        """Return the size and the hash of each file. Raises UserError, which names the files that cannot be read."""
        known = self._known

        def hashed(path: Path) -> tuple[int, str]:
            try:
                status = path.stat()
                if not stat.S_ISREG(status.st_mode):
                    raise UserError(f"{setting}: {path} is not a file")
                if not (sha256 := known.get(_version(status))):
                    sha256 = sha256_file(path)
                    self._note(status, sha256, lines)
            except OSError as error:
                raise UserError(f"{setting}: cannot read {path}: {error.strerror}") from error
            return status.st_size, sha256

        with ExitStack() as stack:
            lines = self._open(stack) if paths else None
            return FileProgress().map(hashed, paths, lambda path: [])

    def _note(self, status: os.stat_result, sha256: str, lines: Lines | None) -> None:
        self._known[_version(status)] = sha256
        if lines is not None:
            lines.write(json.dumps([_version(status), sha256]) + "\n")

    def _open(self, stack: ExitStack) -> Lines | None:
        for place in self._places:
            with suppress(OSError):  # the place may be read-only
                place.parent.mkdir(parents=True, exist_ok=True)
                return stack.enter_context(Lines(place))
        return None


def read_hashes(file: Path) -> dict[str, str]:
    """Read a file that has a JSON list of a key and a hash on each line. It may be absent."""
    hashes = {}
    with suppress(OSError), open(file, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            with suppress(ValueError, TypeError):  # a kill may have cut the line off
                key, sha256 = json.loads(line)
                hashes[key] = sha256
    return hashes


def _version(status: os.stat_result) -> str:
    """A copy can keep a file's mtime, but not its ctime. The mtime tells apart files of two file systems."""
    return f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}:{status.st_ctime_ns}"
