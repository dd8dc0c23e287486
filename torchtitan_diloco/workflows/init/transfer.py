"""Copy files to a site over parallel rsync connections, because one connection cannot saturate the link.

Transfer hosts often have no shell, so only rsync is run on them.
"""

import os
import re
import shlex
import subprocess
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile

from torchtitan_diloco.config.validation.errors import CONTROL
from torchtitan_diloco.data.divided.index import INDEX
from torchtitan_diloco.data.divided.parts import checked_parts
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.data.stamp import SHARED_FOLDER
from torchtitan_diloco.data.tokens.listing import FILE_LIST, Location, companions, find_files, is_token_source
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.sites.profiles import Profile
from torchtitan_diloco.util.files import files_below
from torchtitan_diloco.util.process import Child

TRIES, PAUSE_S = 6, 5.0
"""Attempts per connection and initial retry delay, which doubles each time."""
PASSING = {10, 12, 30, 35, 255}
"""Exit codes of rsync and ssh that indicate a transient connection failure."""


@dataclass(frozen=True, slots=True)
class Place:
    """A destination folder at a site. ``hosts`` are [USER@]HOST entries, used round-robin."""

    hosts: tuple[str, ...]
    port: int
    folder: str

    @classmethod
    def at(cls, profile: Profile, folder: str, hosts: Sequence[str] = ()) -> "Place":
        """Build a destination; ``hosts`` overrides the profile's. Raise UserError for an invalid host or folder."""
        found = tuple(hosts or profile.site.transfer_hosts)
        if not found:
            raise UserError(f"--host: the profile of {profile.name} names no host for transfers; name one")
        if not folder.startswith("/"):
            raise UserError(f"--output {folder}: give an absolute path on {profile.name}")
        # Older versions of rsync pass the folder to the remote shell unquoted.
        if CONTROL.search(folder) or re.search(r"[;&|<>`]|\$\(", folder):
            raise UserError(f"--output {folder!r}: give a path without control characters or shell operators")
        for host in found:
            if host.startswith("-"):
                raise UserError(f"--host {host!r}: give [USER@]HOST, not an option")
        return cls(found, profile.site.ssh_port, folder.rstrip("/"))


@dataclass(frozen=True, slots=True)
class Files:
    """Files to copy from ``root`` to the subfolder ``below`` of the destination."""

    root: Path
    below: str
    names: dict[str, int]
    """Name -> bytes."""

    @classmethod
    def of(cls, path: Path, share: str = "") -> "Files":
        """List a folder tree, a file, token files with their companions, or a ``share`` of a divided corpus.

        Raises UserError if a file is missing.
        """
        if share:
            parts = checked_parts(path, share, "PATH").values()
            names = {f"{part.name}/{name}": n for part in parts for name, n in cls.of(part).names.items()}
            return cls(path, f"/{path.resolve().name}", {INDEX: (path / INDEX).stat().st_size, **names})
        if path.is_dir():
            # Stamps are valid only where they were written.
            found = [file for file in files_below(path) if SHARED_FOLDER not in file.relative_to(path).parts]
            return cls(
                path, f"/{path.resolve().name}", {str(f.relative_to(path)): f.stat().st_size for f in found}
            )
        place, files = Location.of(path), [path]
        if is_token_source(path):
            tokens = find_files(path, "PATH")
            indexes = {file.with_suffix(".idx") for file in tokens if file.suffix == ".bin"}
            optional = [
                place.root / f"{place.key}.json",
                *(each for file in tokens for each in companions(file)),
            ]
            files = sorted({*tokens, *indexes, *filter(Path.is_file, optional)})
        for file in files:
            if not file.is_file():
                raise UserError(f"{file}: there is no such file or folder")
        below = "" if place.is_single else f"/{place.root.resolve().name}"
        return cls(place.root, below, {place.name(file): file.stat().st_size for file in files})

    @property
    def lists(self) -> list[str]:
        """The file lists of token sources."""
        return [name for name in self.names if Path(name).match(f"{FILE_LIST}*.json")]

    def shares(self, count: int) -> list[list[str]]:
        """Split the files, except the manifest, into at most ``count`` groups of similar size."""
        shares: list[tuple[int, list[str]]] = [(0, []) for _ in range(count)]
        for name, size in sorted(self.names.items(), key=lambda item: -item[1]):
            if name != FILE_NAME:
                least = min(range(count), key=lambda i: shares[i][0])
                shares[least] = shares[least][0] + size + 1, [*shares[least][1], name]
        return [names for _, names in shares if names]


class Transfer:
    """A copy or comparison of local and remote files over ``streams`` connections."""

    def __init__(self, files: Files, place: Place, streams: int) -> None:
        self._files, self._place, self._streams = files, place, streams
        self._stopped = threading.Event()
        self._children: list[Child] = []

    def push(self, moved: Callable[[int], None]) -> None:
        """Copy missing files, resuming partial ones, and call ``moved`` with the size of each.

        rsync verifies each file's checksum at the destination. Raises UserError on failure.
        """
        # Create the folder first, so that parallel connections do not race for it.
        self._rsync(0, [], ["--recursive", "--exclude=*"])
        options = ["--times", "--partial-dir=.partial", "--out-format=%l"]
        if self._files.lists:  # first, so that a partial copy is known to lack files
            self._rsync(0, self._files.lists, options, lambda line: moved(int(line)))
        self._all(options, lambda line: moved(int(line)))

    def differing(self) -> list[str]:
        """Return the files that are missing or different remotely, reading both sides in full. Raises UserError."""
        found: list[str] = []
        self._all(["--checksum", "--dry-run", "--out-format=%n"], found.append)
        return sorted(found)

    def _all(self, options: Sequence[str], on_line: Callable[[str], None]) -> None:
        """Run rsync on all files. The manifest goes last, because it marks the corpus as complete."""
        shares = self._files.shares(self._streams)
        with ThreadPoolExecutor(max(1, len(shares))) as pool:
            calls = [pool.submit(self._rsync, i, names, options, on_line) for i, names in enumerate(shares)]
            try:
                for call in as_completed(calls):
                    call.result()
            except BaseException:  # on an error or Ctrl-C, stop the other connections
                self._stopped.set()
                for child in self._children:
                    child.terminate()
                raise
        if FILE_NAME in self._files.names:
            self._rsync(0, [FILE_NAME], options, on_line)

    def _rsync(
        self,
        number: int,
        names: list[str],
        options: Sequence[str],
        on_line: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Run one rsync with retries, passing its output to ``on_line``. Empty ``names`` selects the folder itself."""
        place, files = self._place, self._files
        host, pause = place.hosts[number % len(place.hosts)], PAUSE_S
        shell = f"ssh -p {place.port} -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=30"
        command = [
            *("rsync", "--copy-links", "--timeout=300", f"--rsh={shell}", *options),
            *(["--files-from=-"] if names else []),
            *(f"{files.root}/", f"{host}:{place.folder}{files.below}/"),
        ]
        for left in reversed(range(TRIES)):
            code, errors = self._run(command, names, on_line)
            if code == 0:
                return
            if code not in PASSING or not left:
                why = (errors.strip() or f"exit code {code}").splitlines()[0]
                login = shlex.join(["ssh", "-p", str(place.port), host])
                raise UserError(
                    f"--host: {host} refuses: {why}; see whether `{login}` logs in without a prompt"
                )
            if self._stopped.wait(pause):
                return
            pause *= 2

    def _run(
        self, command: Sequence[str], names: list[str], on_line: Callable[[str], None]
    ) -> tuple[int, str]:
        """Run rsync and return its exit code and stderr."""
        with TemporaryFile() as given, TemporaryFile() as errors:
            given.write(os.fsencode("\n".join(names)))
            given.seek(0)
            try:
                child = Child(command, stdin=given, stdout=subprocess.PIPE, stderr=errors)
            except FileNotFoundError:
                raise UserError("rsync, which makes the copy, is not installed here; install it") from None
            self._children.append(child)
            assert child.stdout is not None
            try:
                for line in child.stdout:
                    on_line(os.fsdecode(line).rstrip("\n"))
                code = child.wait()
            finally:
                child.stop(grace_s=None)
            errors.seek(0)
            return code, errors.read().decode(errors="replace")
