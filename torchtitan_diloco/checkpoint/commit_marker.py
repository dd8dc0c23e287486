"""What makes a folder a checkpoint: ``complete.json``, its seal, which is written last and says what belongs to it.

A checkpoint is written in ``unfinished-step-N`` and becomes ``step-N`` once it is sealed. No torch in here: commands look at
checkpoints too.
"""

import json
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import xxhash

from torchtitan_diloco.durable import sync, write_whole

SEAL = "complete.json"
UNFINISHED, DELETED = "unfinished-", "deleted-"
"""Before the name of a folder that is still written, and of one that is on its way out."""

PIECE = 1 << 22  # bytes
FORMAT = 1

Files = Mapping[str, tuple[int, str]]
"""Name -> bytes and XXH3-128 of a file's content."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitMarker:
    """number: of the save, through all starts of the island; the newest has the highest, whatever its step. states: what was
    saved, by TorchTitan's names, and "outer". readers: ranks that read data of their own. asked: what the start that saved
    it was asked to load; it is asked only once."""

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
        """Whether training can go on from it: one without the optimizer is a result."""
        return "optimizer" in self.states or self.step == 0


@dataclass(frozen=True, slots=True)
class Found:
    """A folder that is, or was to be, a checkpoint. why_not: what is wrong with one that has no seal."""

    path: Path
    seal: CommitMarker | None
    why_not: str = ""


def hashed(path: Path) -> tuple[int, str]:
    """Bytes and XXH3-128 of a file, which is some GB/s; both are done without the interpreter's lock. Raises OSError."""
    state, size = xxhash.xxh3_128(), 0
    with open(path, "rb", buffering=0) as file:
        buffer = bytearray(PIECE)
        view = memoryview(buffer)
        while count := file.readinto(buffer):
            state.update(view[:count])
            size += count
    return size, state.hexdigest()


def write_marker(folder: Path, seal: CommitMarker) -> None:
    """Once this returns, the folder's files count. Raises OSError."""
    content = {"format": FORMAT, **asdict(seal)}
    write_whole(folder / SEAL, [json.dumps({**content, "checksum": _checksum(content)}, indent=1).encode()])


def read_marker(folder: Path) -> CommitMarker:
    """Raises ValueError saying what is wrong with the folder."""
    try:
        content = json.loads((folder / SEAL).read_bytes())
        if content.pop("checksum") != _checksum(content):
            raise ValueError
        if content.pop("format") != FORMAT:
            raise ValueError
        files = {name: (size, digest) for name, (size, digest) in content.pop("files").items()}
        return CommitMarker(**content | {"files": files, "states": tuple(content["states"])})
    except FileNotFoundError:
        raise ValueError(f"it has no {SEAL}, which is written last") from None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        raise ValueError(f"its {SEAL} is damaged, or of another release") from None


def _checksum(content: Mapping[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(content, sort_keys=True).encode())


def broken(folder: Path, files: Files, names: Collection[str]) -> str:
    """What is wrong with the first of these files that is not as it was written; "" where all are."""
    for name in names:
        size, digest = files[name]
        try:
            there = os.stat(folder / name).st_size
            if there != size:
                return f"{name} has {there} of {size} bytes"
            if hashed(folder / name)[1] != digest:
                return f"{name} does not match its hash"
        except FileNotFoundError:
            return f"{name} is missing"
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
    return ""


def checkpoints(folder: Path) -> list[Found]:
    """All checkpoints in a folder, the newest first, then those that are none."""
    found = []
    for path in folder.iterdir() if folder.is_dir() else ():
        if re.fullmatch(rf"({UNFINISHED})?step-\d+", path.name) and path.is_dir():
            try:
                found.append(Found(path, read_marker(path)))
            except ValueError as error:
                found.append(Found(path, None, str(error)))
    return sorted(
        found, key=lambda one: (one.seal.number if one.seal else -1, step_of(one.path)), reverse=True
    )


def step_of(path: Path) -> int:
    return int(path.name.rpartition("-")[2])


def last_checkpoint(folder: str | Path) -> int | None:
    """Step of the newest complete checkpoint in a checkpoint folder."""
    return next((one.seal.step for one in checkpoints(Path(folder)) if one.seal), None)


def publish(unfinished: Path, target: Path) -> Path | None:
    """Give a sealed folder its name. Returns what had it before, by its new name, to be deleted. Raises OSError."""
    replaced = set_aside(target) if target.exists() else None
    unfinished.rename(target)
    sync(target.parent)
    return replaced


def set_aside(path: Path) -> Path:
    """Rename a checkpoint that is to be deleted, which takes a while, so that nobody takes it for one. Raises OSError."""
    aside = path.with_name(f"{DELETED}{path.name}")
    number = 0
    while aside.exists():
        number += 1
        aside = path.with_name(f"{DELETED}{number}-{path.name}")
    return path.rename(aside)
