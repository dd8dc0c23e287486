"""The checkpoint commit marker, ``complete.json``, which is written last and lists the checkpoint's files.

A checkpoint is written to ``unfinished-step-N`` and renamed to ``step-N`` once committed. Commands use this module, so it
does not import torch.
"""

import json
import os
import sys
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

import xxhash

from torchtitan_diloco.store.folder import DELETED, StepPaths, step_folders, step_of
from torchtitan_diloco.util.files import sync, write_whole

PIECE = 1 << 22  # bytes
FORMAT = 1

Files = Mapping[str, tuple[int, str]]
"""Name -> bytes and XXH3-128 of a file's content."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitMarker:
    """The content of ``complete.json``.

    Attributes:
        number: Save counter across incarnations. The newest checkpoint has the highest, regardless of its step.
        states: TorchTitan's names of the saved states, plus "outer".
        readers: Number of ranks that read distinct data.
        asked: Load options of the incarnation that saved, recorded so that they apply only once.
    """

    step: int
    number: int
    files: Files
    states: tuple[str, ...]
    readers: int = 1
    asked: Mapping[str, Any] = field(default_factory=dict)

    @property
    def nbytes(self) -> int:
        return sum(size for size, _ in self.files.values())

    @property
    def is_resumable(self) -> bool:
        """Whether training can resume from this checkpoint, which needs optimizer state after step 0."""
        return "optimizer" in self.states or self.step == 0


@dataclass(frozen=True, slots=True)
class Found:
    """A checkpoint folder with its commit marker (``seal``), or the reason it has none (``why_not``)."""

    path: Path
    seal: CommitMarker | None
    why_not: str = ""


class HashingReader:
    """Reads a file from front to back, and hashes all of it, also the parts that the caller skips.

    Reading and hashing (several GB/s) release the GIL. Every method raises OSError.
    """

    def __init__(self, path: Path) -> None:
        self._file = open(path, "rb")  # noqa: SIM115 - closed by __exit__
        self._state = xxhash.xxh3_128()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def read(self, count: int) -> bytes:
        content = self._file.read(count)
        self._state.update(content)
        return content

    def readinto(self, memory: memoryview) -> int:
        count = self._file.readinto(memory)
        self._state.update(memory[:count])
        return count

    def skip_to(self, offset: int) -> None:
        """Hash the bytes before ``offset``, or up to the end of a shorter file."""
        buffer = memoryview(bytearray(min(PIECE, offset - self._file.tell())))
        while self.readinto(buffer[: offset - self._file.tell()]):
            pass

    def finish(self) -> tuple[int, str]:
        """Hash the rest, and return the file's size and XXH3-128."""
        self.skip_to(sys.maxsize)
        return self._file.tell(), self._state.hexdigest()


def hashed(path: Path) -> tuple[int, str]:
    """Return a file's size and XXH3-128. Raises OSError."""
    with HashingReader(path) as file:
        return file.finish()


def write_marker(folder: Path, seal: CommitMarker) -> None:
    """Commit the checkpoint in ``folder``. Raises OSError."""
    content = {"format": FORMAT, **asdict(seal)}
    text = json.dumps({**content, "checksum": json_checksum(content)}, indent=1)
    write_whole(StepPaths(folder).commit_marker, [text.encode()])


def read_marker(folder: Path) -> CommitMarker:
    """Read the commit marker. Raises ValueError if it is missing or invalid."""
    try:
        content = json.loads(StepPaths(folder).commit_marker.read_bytes())
        if content.pop("checksum") != json_checksum(content):
            raise ValueError
        if content.pop("format") != FORMAT:
            raise ValueError
        files = {name: (size, digest) for name, (size, digest) in content.pop("files").items()}
        return CommitMarker(**content | {"files": files, "states": tuple(content["states"])})
    except FileNotFoundError:
        raise ValueError(f"it has no {StepPaths.commit_marker}, which is written last") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        raise ValueError(f"its {StepPaths.commit_marker} is damaged, or from another release") from None


def json_checksum(content: Mapping[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(content, sort_keys=True).encode())


def broken(folder: Path, files: Files, names: Collection[str]) -> str:
    """Describe the first missing or damaged file in ``names``; return "" if all are intact."""
    for name in names:
        if why := incomplete(folder, {name: files[name]}):
            return why
        try:
            if hashed(folder / name)[1] != files[name][1]:
                return f"{name} does not match its hash"
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
    return ""


def incomplete(folder: Path, files: Files) -> str:
    """Like ``broken`` for all ``files``, but without reading them, which takes minutes for a large model."""
    for name, (size, _) in files.items():
        try:
            if (there := os.stat(folder / name).st_size) != size:
                return f"{name} has {there} of {size} bytes"
        except FileNotFoundError:
            return f"{name} is missing"
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
    return ""


def checkpoints(folder: Path) -> list[Found]:
    """List the checkpoints in a folder, newest first, followed by incomplete ones."""
    found = []
    for path in step_folders(folder, with_unfinished=True):
        if path.is_dir():
            try:
                found.append(Found(path, read_marker(path)))
            except ValueError as error:
                found.append(Found(path, None, str(error)))
    return sorted(
        found, key=lambda one: (one.seal.number if one.seal else -1, step_of(one.path)), reverse=True
    )


def complete_checkpoints(folder: Path) -> list[tuple[Path, CommitMarker]]:
    """List the path and commit marker of each complete checkpoint in a folder, newest first."""
    return [(one.path, one.seal) for one in checkpoints(folder) if one.seal]


def last_checkpoint(folder: str | Path) -> int | None:
    """Step of the newest complete checkpoint in a checkpoint folder."""
    return next((marker.step for _, marker in complete_checkpoints(Path(folder))), None)


def publish(unfinished: Path, target: Path) -> Path | None:
    """Rename a committed folder to ``target``. Return the replaced folder, if any, for deletion. Raises OSError."""
    replaced = set_aside(target) if target.exists() else None
    unfinished.rename(target)
    sync(target.parent)
    return replaced


def set_aside(path: Path) -> Path:
    """Rename a checkpoint so that it is not selected during its slow deletion. Raises OSError."""
    aside = path.with_name(f"{DELETED}{path.name}")
    number = 0
    while aside.exists():
        number += 1
        aside = path.with_name(f"{DELETED}{number}-{path.name}")
    return path.rename(aside)
