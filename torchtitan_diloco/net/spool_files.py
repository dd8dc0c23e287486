"""Messages as files in an externally mirrored folder: written once, verified before use, deleted when read.

    up/RUN/          from islands to the hub; each file is written, and deleted, by its island
    down/RUN/        from the hub to islands; by the hub
    refused/         rejected files and the reasons; not mirrored

A folder that is deleted meanwhile, by a site or by the mirror, is made again.

A message is a manifest, ``KIND.ISLAND.INCARNATION.SEQUENCE.SHA256.json``, and the parts that it names: files of raw bytes,
``.bin``, that are there before it. No file is ever changed, and no two have the same name. Files that begin with a dot, or
end in rclone's ``.partial``, are incomplete. Each manifest proves the island's token, so that nobody else can speak for
the island, or for the hub.
"""

import contextlib
import hashlib
import json
import logging
import os
import re
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

from msgspec import Meta, Struct

from torchtitan_diloco.net.tokens import proof_of
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.schema import convert

logger = logging.getLogger(__name__)

FORMAT = 1
NOTE = "note"
"""Kind of message that supersedes its predecessors; the writer keeps only the newest."""
MANIFEST_LIMIT = 16 << 20  # bytes
PIECE = 4 << 20
PROOF = "proof"
REFUSED_LIMIT = 100  # rejected files kept for inspection

_NAME = re.compile(
    r"([a-z]+(?:-[0-9]{1,9})?)\.([0-9]{1,9})\.([A-Za-z0-9_+-]{1,80})\.([0-9]{1,15})\.([0-9a-f]{64})\.(json|bin)"
)


@dataclass(frozen=True, slots=True)
class Name:
    """Parsed file name. ``member`` is the island in both directions; ``sha256`` is the content digest."""

    kind: str
    member: Member
    sequence: int
    sha256: str
    suffix: str

    def __str__(self) -> str:
        member = f"{self.member.island}.{self.member.incarnation}"
        return f"{self.kind}.{member}.{self.sequence}.{self.sha256}.{self.suffix}"

    @classmethod
    def parse(cls, text: str) -> "Name | None":
        match = _NAME.fullmatch(text)
        if match is None:
            return None
        kind, island, incarnation, sequence, sha256, suffix = match.groups()
        name = cls(kind, Member(int(island), incarnation), int(sequence), sha256, suffix)
        return name if str(name) == text else None  # accept only the canonical form


@dataclass(frozen=True, slots=True)
class Message:
    """A complete, verified message.

    Attributes:
        started: Start of the island's incarnation, in epoch seconds.
        parts: Label -> file.
        proven: Whether the sender is authenticated.
    """

    name: Name
    started: float
    body: dict[str, Any]
    parts: dict[str, Path]
    proven: bool = True

    @property
    def member(self) -> Member:
        return self.name.member


class _Part(Struct):
    file: str
    bytes: int


class _Manifest(Struct):
    started: Annotated[float, Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
    body: dict[str, Any]
    parts: dict[Annotated[str, Meta(pattern=r"^[a-z_]+(\.[0-9]{1,9})?\Z")], _Part]


class Damaged(Exception):
    """A file does not match its name or manifest."""


class Outbox:
    """A folder for messages that this side writes. key: digest of the island's token, or empty. Not thread-safe."""

    def __init__(self, folder: Path, key: bytes = b"") -> None:
        """Raises OSError."""
        self._folder = folder
        self.key = key
        folder.mkdir(parents=True, exist_ok=True)

    def stream(
        self, kind: str, member: Member, sequence: int, pieces: Iterable[bytes | memoryview]
    ) -> dict[str, Any]:
        """Write one part of the next message in one pass, and return its manifest entry.

        If ``pieces`` raises, no file is left. Raises OSError.
        """
        digest, nbytes = hashlib.sha256(), 0
        path = lambda: self._folder / str(Name(kind, member, sequence, digest.hexdigest(), "bin"))

        def hashed() -> Iterator[bytes | memoryview]:
            nonlocal nbytes
            for piece in pieces:
                digest.update(piece)
                nbytes += len(piece)
                yield piece

        self._folder.mkdir(parents=True, exist_ok=True)
        write_whole(path(), hashed(), path)
        return {"file": path().name, "bytes": nbytes}

    def send(
        self, kind: str, member: Member, sequence: int, started: float, body: Mapping[str, Any],
        parts: Mapping[str, dict[str, Any]] | None = None, key: bytes = b"",
    ) -> str:  # fmt: skip
        """Complete the message by writing its manifest, and return the file name. Raises OSError.

        ``key`` signs this message instead of the outbox's key.
        """
        content = {"format": FORMAT, "started": started, "body": body, "parts": dict(parts or {})}
        if key := key or self.key:
            content[PROOF] = proof_of(key, signed_data(self._folder, kind, member, sequence, content))
        data = json.dumps(content).encode()
        name = str(Name(kind, member, sequence, hashlib.sha256(data).hexdigest(), "json"))
        self._write(name, memoryview(data))
        return name

    def _write(self, name: str, data: memoryview) -> None:
        path = self._folder / name
        self._folder.mkdir(parents=True, exist_ok=True)
        if not path.exists():  # names are content-addressed
            write_whole(path, (data[at : at + PIECE] for at in range(0, len(data), PIECE)))

    def intact(self, name: str) -> bool:
        """Whether the local copy of a file matches the digest in its name."""
        parsed = Name.parse(name)
        try:
            return parsed is not None and sha256_of(self._folder / name) == parsed.sha256
        except (OSError, Damaged):
            return False

    def names(self, chosen: Callable[[Name], bool]) -> list[Name]:
        found = [Name.parse(name) for name in listed(self._folder)]
        return [name for name in found if name is not None and chosen(name)]

    def lost(self, member: Member, sequences: set[int]) -> set[int]:
        """Return those of a member's sequence numbers whose messages lack their manifest or one of their parts.

        A site's purge deletes single files, and the receiver would wait forever for the rest of such a message.
        """
        if not sequences:
            return set()
        names = self.names(lambda name: name.member == member and name.sequence in sequences)
        files = set(map(str, names))
        manifests = (name for name in names if name.suffix == "json")
        return sequences - {name.sequence for name in manifests if self._has_parts(name, files)}

    def _has_parts(self, name: Name, files: Collection[str]) -> bool:
        """Whether a manifest is readable, and all of its parts are among ``files``."""
        try:
            content = json.loads(read_file(self._folder / str(name), MANIFEST_LIMIT))
            manifest: _Manifest = convert(content, _Manifest)
        except (FileNotFoundError, Damaged, ValueError, RecursionError):
            return False
        return all(part.file in files for part in manifest.parts.values())

    def remove(self, chosen: Callable[[Name], bool]) -> None:
        """Delete messages, manifests first, so that a partly deleted message never looks complete."""
        for name in sorted(self.names(chosen), key=lambda n: n.suffix != "json"):
            (self._folder / str(name)).unlink(missing_ok=True)

    def collect(self, island: int, read: Collection[str]) -> None:
        """Delete the messages from, or to, an island whose manifests were read."""
        over = {
            (n.member, n.sequence)
            for n in map(Name.parse, read)
            if n is not None and n.member.island == island
        }
        self.remove(lambda n: (n.member, n.sequence) in over)

    def sweep(self, chosen: Callable[[Name], bool]) -> None:
        """Delete the temporary files and orphaned parts left by a killed process."""
        for path in self._folder.iterdir():
            base = Name.parse(path.name[1:].rpartition(".")[0]) if path.name.startswith(".") else None
            if base is not None and chosen(base):
                path.unlink(missing_ok=True)
        complete = {(n.member, n.sequence) for n in self.names(lambda n: n.suffix == "json")}
        self.remove(
            lambda n: n.suffix == "bin" and (n.member, n.sequence) not in complete and chosen(n),
        )


class Inbox:
    """A folder of messages that the other side writes. Not thread-safe.

    listed: the names that were here at the last ``scan``. refused: files that were set aside, of late.
    """

    def __init__(
        self, folder: Path, refused: Path, mine: Callable[[Name], bool] = lambda name: True,
        proves: Callable[[int, bytes, str], bool] = lambda island, data, proof: True,
    ) -> None:  # fmt: skip
        """``mine`` selects this reader's messages; for ``proves`` see ``hub.http.auth``. Raises OSError."""
        self._folder, self._refused, self._mine, self._proves = folder, refused, mine, proves
        folder.mkdir(parents=True, exist_ok=True)
        refused.mkdir(parents=True, exist_ok=True)
        self._taken: set[str] = set()
        self._verified: set[str] = set()  # parts of messages that are not complete yet
        self.listed: set[str] = set()
        self.refused: list[str] = []

    def scan(self) -> list[Message]:
        """Return newly completed messages in their writers' order. Raises OSError."""
        self.listed = {name for name in listed(self._folder) if not is_incomplete(name)}
        self._taken &= self.listed
        self._verified &= self.listed
        found = []
        for text in sorted(self.listed - self._taken):
            name = Name.parse(text)
            if name is None:
                self._set_aside(text, "it is not a spool file")
            elif name.suffix == "json" and self._mine(name):
                try:
                    message = self._read(name)
                except FileNotFoundError:
                    continue  # deleted at this moment
                except Damaged as damaged:
                    self._set_aside(text, str(damaged))
                    continue
                if message is not None:
                    self._taken.add(text)
                    found.append(message)
        return sorted(found, key=lambda m: (m.started, m.name.sequence))

    def again(self, member: Member, sequence: int) -> None:
        """Deliver this message again."""
        for text in list(self._taken):
            name = Name.parse(text)
            if name is not None and (name.member, name.sequence) == (member, sequence):
                self._taken.discard(text)

    def _read(self, name: Name) -> Message | None:
        """Read a message, or return None while a part is missing. Raises Damaged."""
        data = read_file(self._folder / str(name), MANIFEST_LIMIT)
        if hashlib.sha256(data).hexdigest() != name.sha256:
            raise Damaged("its content does not match the digest in its name")
        try:
            content = json.loads(data)
            proof = str(content.pop(PROOF, ""))
            signed = signed_data(self._folder, name.kind, name.member, name.sequence, content)
            proven = self._proves(name.member.island, signed, proof)
            if content["format"] != FORMAT:
                raise ValueError(f"it has format {content['format']!r}, this version reads {FORMAT}")
            manifest: _Manifest = convert(content, _Manifest)
            for part in manifest.parts.values():
                of = Name.parse(part.file)
                if of is None or (of.suffix, of.member, of.sequence) != ("bin", name.member, name.sequence):
                    raise ValueError(f"{part.file!r} is not part of this message")
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError) as error:
            raise Damaged(f"not a manifest: {error!r}") from None
        here = [self._part_is_here(part.file, part.bytes) for part in manifest.parts.values()]
        if not all(here):
            return None
        paths = {label: self._folder / part.file for label, part in manifest.parts.items()}
        return Message(name, manifest.started, manifest.body, paths, proven)

    def _part_is_here(self, file: str, nbytes: int) -> bool:
        if file in self._verified:
            return True
        if file not in self.listed:
            return False
        path, name = self._folder / file, Name.parse(file)
        assert name is not None
        try:
            size = path.lstat().st_size
            if size != nbytes:
                raise Damaged(f"it has {size} bytes, not {nbytes}")
            if sha256_of(path) != name.sha256:
                raise Damaged("its content does not match the digest in its name")
        except FileNotFoundError:
            return False
        except Damaged as damaged:
            self._set_aside(file, str(damaged))
            return False
        self._verified.add(file)
        with contextlib.suppress(ValueError):
            self.refused.remove(file)
        return True

    def _set_aside(self, text: str, why: str) -> None:
        """Quarantine a file for inspection. The mirror restores an intact copy if one exists."""
        logger.warning("%s is set aside in %s: %s", self._folder / text, self._refused, why)
        self.refused = [*(name for name in self.refused if name != text), text][-REFUSED_LIMIT:]
        self.listed.discard(text)
        source, target = self._folder / text, self._refused / text
        self._taken.add(text)  # skip the file from now on if it cannot be moved
        with contextlib.suppress(OSError):
            if target.exists() or len(listed(self._refused)) >= 2 * REFUSED_LIMIT:
                source.unlink()
                self._taken.discard(text)
            else:
                source.rename(target)
                self._taken.discard(text)
                (self._refused / f"{text[:200]}.why").write_text(why + "\n")


def signed_data(folder: Path, kind: str, member: Member, sequence: int, content: Mapping[str, Any]) -> bytes:
    """Return the data that a proof covers: the manifest's content, its name and the run."""
    return json.dumps([folder.name, kind, member.island, member.incarnation, sequence, content]).encode()


def reply_key(key: bytes) -> bytes:
    """Return the key of the hub's messages to an island, so that no copy of the island's own can pass for one."""
    return bytes.fromhex(proof_of(key, b"reply"))


def is_incomplete(name: str) -> bool:
    """Return whether a writer or a mirror is still writing a file, and will rename it."""
    return name.startswith(".") or name.endswith(".partial")


def listed(folder: Path) -> list[str]:
    """List the file names in a folder. Raises OSError."""
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        folder.mkdir(parents=True, exist_ok=True)
        return []


def read_file(path: Path, limit: int) -> bytes:
    """Raises Damaged for anything but a regular file of at most ``limit`` bytes, FileNotFoundError."""
    with _open(path) as file:
        data = file.read(limit + 1)
    if len(data) > limit:
        raise Damaged(f"it has more than {limit} bytes")
    return data


def read_into(path: Path, into: memoryview, start: int = 0) -> None:
    """Fill ``into`` with the bytes of a part from ``start`` on. Raises Damaged or OSError."""
    with _open(path) as file:
        file.seek(start)
        if file.readinto(into) != len(into):
            raise Damaged(f"{path} is shorter than {start + len(into)} bytes")


def read_piece(path: Path, start: int, stop: int) -> bytes:
    """Return a byte range of a part. Raises Damaged or OSError."""
    with _open(path) as file:
        file.seek(start)
        if len(piece := bytes(file.read(stop - start))) != stop - start:
            raise Damaged(f"{path} is shorter than {stop} bytes")
    return piece


def sha256_of(path: Path) -> str:
    """Return a file's SHA-256 digest. Raises Damaged or OSError."""
    with _open(path) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _open(path: Path) -> Any:
    """Open only a regular file: a link could lead anywhere, and a pipe would block."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise Damaged(f"it cannot be read: {error.strerror}") from None
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise Damaged("it is not a regular file")
    return open(descriptor, "rb")


def folders(spool: Path, run_id: str) -> tuple[Path, Path, Path]:
    """Return a run's folders for uploads, downloads and rejected files."""
    run = quote(run_id, safe="").replace(".", "%2E")
    return spool / "up" / run, spool / "down" / run, spool / "refused"
