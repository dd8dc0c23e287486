"""Copies files to a site with rsync, over several connections at once, since a single one is far slower than the line.

At many centres the hosts for this have no shell. rsync is all that is asked of them.
"""

import re
import shlex
import subprocess
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile

import psutil

from torchtitan_diloco.config.validation.errors import CONTROL
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.data.megatron import is_megatron
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.sites.load import Profile

TRIES, PAUSE_S = 6, 5.0
"""Of one connection; the pause doubles each time."""
PASSING = {10, 12, 30, 35, 255}
"""Exit codes of rsync for connections that broke, and of ssh."""


@dataclass(frozen=True, slots=True)
class Place:
    """A folder at a site. hosts: [USER@]HOST each, which take turns."""

    hosts: tuple[str, ...]
    port: int
    folder: str

    @classmethod
    def at(cls, profile: Profile, folder: str, hosts: Sequence[str] = ()) -> "Place":
        """hosts: instead of the profile's. Raises UserError."""
        found = tuple(hosts or profile.site.transfer_hosts)
        if not found:
            raise UserError(f"--host: the profile of {profile.name} names no host for transfers; name one")
        if not folder.startswith("/"):
            raise UserError(f"--to {folder}: give an absolute path, as {profile.name} has it")
        # Older versions of rsync pass the folder to the remote shell unquoted.
        if CONTROL.search(folder) or re.search(r"[;&|<>`]|\$\(", folder):
            raise UserError(f"--to {folder!r}: give a path without control characters or shell operators")
        for host in found:
            if host.startswith("-"):
                raise UserError(f"--host {host!r}: give [USER@]HOST, not an option")
        return cls(found, profile.site.ssh_port, folder.rstrip("/"))


@dataclass(frozen=True, slots=True)
class Files:
    """What is copied: names below ``root``, which become names below ``below`` in the place's folder."""

    root: Path
    below: str
    names: dict[str, int]
    """Name -> bytes."""

    @classmethod
    def of(cls, path: Path) -> "Files":
        """A folder with all that is in it, a file, or both files of a Megatron corpus. Raises UserError."""
        if path.is_dir():
            found = [file for file in sorted(path.rglob("*")) if file.is_file()]
            return cls(
                path, f"/{path.resolve().name}", {str(f.relative_to(path)): f.stat().st_size for f in found}
            )
        files = [path.with_suffix(end) for end in (".bin", ".idx")] if is_megatron(path) else [path]
        for file in files:
            if not file.is_file():
                raise UserError(f"{file}: there is no such file or folder")
        return cls(path.parent, "", {file.name: file.stat().st_size for file in files})

    def shares(self, count: int) -> list[list[str]]:
        """Names in ``count`` parts of about the same size; the manifest, which vouches for all, in none of them."""
        shares: list[tuple[int, list[str]]] = [(0, []) for _ in range(count)]
        for name, size in sorted(self.names.items(), key=lambda item: -item[1]):
            if name != FILE_NAME:
                least = min(range(count), key=lambda i: shares[i][0])
                shares[least] = shares[least][0] + size + 1, [*shares[least][1], name]
        return [names for _, names in shares if names]


class Transfer:
    """Between files here and a place, over ``streams`` connections."""

    def __init__(self, files: Files, place: Place, streams: int) -> None:
        self._files, self._place, self._streams = files, place, streams
        self._stopped = threading.Event()

    def push(self, moved: Callable[[int], None]) -> None:
        """Copy what is not there yet; what was broken off goes on where it was. moved: told the bytes of each file that came.

        rsync compares a hash of each file with what was written at the other end. Raises UserError.
        """
        # The folder first: several that make it at once are in each other's way.
        self._rsync(0, [], ["--recursive", "--exclude=*"])
        options = ["--times", "--partial-dir=.partial", "--out-format=%l"]
        self._all(options, lambda line: moved(int(line)))

    def differing(self) -> list[str]:
        """Names of what is missing there or has another content; all of it is read at both ends. Raises UserError."""
        found: list[str] = []
        self._all(["--checksum", "--dry-run", "--out-format=%n"], found.append)
        return sorted(found)

    def _all(self, options: Sequence[str], said: Callable[[str], None]) -> None:
        """The manifest comes last: a corpus without one is no corpus yet."""
        shares = self._files.shares(self._streams)
        with ThreadPoolExecutor(max(1, len(shares))) as pool:
            calls = [pool.submit(self._rsync, i, names, options, said) for i, names in enumerate(shares)]
            try:
                for call in as_completed(calls):
                    call.result()
            except BaseException:  # an error, or Ctrl-C: nobody waits for the others
                self._stopped.set()
                for child in psutil.Process().children():
                    child.terminate()
                raise
        if FILE_NAME in self._files.names:
            self._rsync(0, [FILE_NAME], options, said)

    def _rsync(
        self,
        number: int,
        names: list[str],
        options: Sequence[str],
        said: Callable[[str], None] = lambda _: None,
    ) -> None:
        """One connection. names: none = the folder itself. said: called with each line that rsync prints."""
        place, files = self._place, self._files
        host, pause = place.hosts[number % len(place.hosts)], PAUSE_S
        shell = f"ssh -p {place.port} -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=30"
        command = [
            *("rsync", "--copy-links", "--timeout=300", f"--rsh={shell}", *options),
            *(["--files-from=-"] if names else []),
            *(f"{files.root}/", f"{host}:{place.folder}{files.below}/"),
        ]
        for left in reversed(range(TRIES)):
            code, errors = _run(command, names, said)
            if code == 0:
                return
            if code not in PASSING or not left:
                why = (errors.strip() or f"exit code {code}").splitlines()[0]
                login = shlex.join(["ssh", "-p", str(place.port), host])
                raise UserError(
                    f"--host: {host} refuses: {why}; see whether `{login}` lets you in without a question"
                )
            if self._stopped.wait(pause):
                return
            pause *= 2


def _run(command: Sequence[str], names: list[str], said: Callable[[str], None]) -> tuple[int, str]:
    """(exit code, errors)"""
    with TemporaryFile("w+") as given, TemporaryFile("w+") as errors:
        given.write("\n".join(names))
        given.seek(0)
        try:
            process = subprocess.Popen(command, stdin=given, stdout=subprocess.PIPE, stderr=errors, text=True)
        except FileNotFoundError:
            raise UserError("rsync, which makes the copy, is not installed here; install it") from None
        assert process.stdout is not None
        for line in process.stdout:
            said(line.rstrip("\n"))
        code = process.wait()
        errors.seek(0)
        return code, errors.read()
