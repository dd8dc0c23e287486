"""The outer part of a checkpoint: ``outer.json`` and one safetensors file for each tensor, shared between checkpoints.

A method's tensors are replaced, never changed in place. So one that is the same object as at the last save has the same
values, and its file is hard-linked into the new checkpoint instead of being written again.
"""

import json
import os
import shutil
import weakref
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import xxhash

from torchtitan_diloco.durable import sync, write_whole
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer import safetensors_io

DESCRIPTION = "outer.json"
State = tuple[dict[str, Any], dict[str, torch.Tensor]]
"""The result of a method's ``state``: JSON metadata and flat tensors by name."""


class OuterParts:
    """Write and read outer state, tracking which files hold the tensors now in memory."""

    def __init__(self) -> None:
        self._files: dict[str, tuple[weakref.ref[torch.Tensor], Path, tuple[int, str]]] = {}

    def write(self, folder: Path, state: State) -> dict[str, tuple[int, str]]:
        """Write the state durably and return each file's size and hash. Raises OSError."""
        description, tensors = state
        folder.mkdir(parents=True, exist_ok=True)
        files = {f"{name}.safetensors": self._put(folder, name, tensor) for name, tensor in tensors.items()}
        text = json.dumps({**description, "tensors": files}, indent=1).encode()
        write_whole(folder / DESCRIPTION, [text])
        return files | {DESCRIPTION: (len(text), xxhash.xxh3_128_hexdigest(text))}

    def _put(self, folder: Path, name: str, tensor: torch.Tensor) -> tuple[int, str]:
        target = folder / f"{name}.safetensors"
        known = self._files.get(name)
        if known is not None and known[0]() is tensor and _link(known[1], target):
            return known[2]
        content = _Hashed(safetensors_io.write(name, tensor))
        with open(target, "wb", buffering=0) as file:
            for piece in content:
                file.write(piece)
            os.fsync(file.fileno())
        return content.size, content.hexdigest()

    def are_in(self, folder: Path, state: State, files: Mapping[str, tuple[int, str]]) -> None:
        """Record that ``folder`` holds these tensors, so that later saves can link to them."""
        self._files = {
            name: (weakref.ref(tensor), folder / f"{name}.safetensors", files[f"{name}.safetensors"])
            for name, tensor in state[1].items()
        }

    def read(self, folder: Path, tensors: bool = True) -> State | None:
        """Read the outer state, optionally without tensors; return None if there is none.

        Raises:
            UserError: A file is missing or damaged.
        """
        try:
            description = json.loads((folder / DESCRIPTION).read_bytes())
            files = {name: (size, digest) for name, (size, digest) in description.pop("tensors").items()}
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise _damaged(folder / DESCRIPTION, str(error)) from error
        if not tensors:
            return description, {}
        state = description, {name: _read(folder / name, *entry) for name, entry in files.items()}
        state = description, {name.removesuffix(".safetensors"): tensor for name, tensor in state[1].items()}
        self.are_in(folder, state, files)
        return state


class _Hashed:
    """Iterate over a file's chunks while computing its size and XXH3-128."""

    def __init__(self, pieces: Iterable[bytes | memoryview]) -> None:
        self._pieces, self._state, self.size = pieces, xxhash.xxh3_128(), 0

    def __iter__(self) -> Iterator[bytes | memoryview]:
        for piece in self._pieces:
            self._state.update(piece)
            self.size += len(piece)
            yield piece

    def hexdigest(self) -> str:
        return self._state.hexdigest()


def _read(path: Path, size: int, digest: str) -> torch.Tensor:
    try:
        with open(path, "rb") as file:
            content = _Hashed(iter(lambda: file.read(safetensors_io.PIECE), b""))
            tensor, _ = safetensors_io.read(path.stem, map(bytes, content))
    except FileNotFoundError:
        raise _damaged(path, "it is missing") from None
    except (OSError, ValueError) as error:
        raise _damaged(path, str(error)) from error
    if (content.size, content.hexdigest()) != (size, digest):
        raise _damaged(path, "it does not match its hash")
    return tensor


def _damaged(path: Path, why: str) -> UserError:
    return UserError(
        f"checkpoint.folder: {path} is damaged ({why}); remove {path.parent} to resume from an older one"
    )


def _link(source: Path, target: Path) -> bool:
    """Hard-link a file, or copy it if links are unsupported. Return False if the source is missing."""
    try:
        target.unlink(missing_ok=True)
        os.link(source, target)
    except FileNotFoundError:
        return False
    except OSError:
        shutil.copyfile(source, target)
        sync(target)
    return True


def write_outer(folder: Path, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
    """Write outer state without sharing files with earlier saves. Raises OSError."""
    OuterParts().write(folder, (description, tensors))


def read_outer(folder: Path, tensors: bool = True) -> State | None:
    """See ``OuterParts.read``."""
    return OuterParts().read(folder, tensors)
