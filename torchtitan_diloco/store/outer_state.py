"""The outer part of a checkpoint: ``outer.json`` and one safetensors file for each tensor, shared between checkpoints.

A method's tensors are replaced, never changed in place. So one that is the same object as at the last save has the same
values, and its file is hard-linked into the new checkpoint instead of being written again.

With several gateways, each writes its part of a tensor to ``<name>@<first element>.safetensors``. Any number of gateways can
read either form.
"""

import json
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import xxhash

from torchtitan_diloco.errors import Damaged, Finding
from torchtitan_diloco.outer import tensor_files
from torchtitan_diloco.outer.sharded import ShardedTensor
from torchtitan_diloco.outer.tensor_files import remember_file
from torchtitan_diloco.store.commit_marker import HashingReader
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.milestones import link_or_copy
from torchtitan_diloco.util.files import write_whole

State = tuple[dict[str, Any], dict[str, torch.Tensor]]
"""The result of a method's ``state``: JSON metadata and flat tensors by name."""
Files = dict[str, tuple[int, str]]
"""Each file's size and hash."""
Allocate = Callable[[str], torch.Tensor | None]
"""Returns the sharded tensor to read a named tensor into, or None for this rank's memory."""


class OuterParts:
    """Write and read outer state, tracking which files hold the tensors now in memory.

    Args:
        lends_files: Whether a heal may map the tensors that were read from their files. They must then never change.
    """

    def __init__(self, lends_files: bool = False) -> None:
        self._lends_files = lends_files
        self._files: dict[str, tuple[weakref.ref[torch.Tensor], Path, Files]] = {}

    def write(self, folder: Path, state: State) -> dict[str, tuple[int, str]]:
        """Write the state durably and return each file's size and hash. Raises OSError."""
        description, tensors = state
        folder.mkdir(parents=True, exist_ok=True)
        files: Files = {}
        for name, tensor in tensors.items():
            files |= self._put(folder, name, tensor)
        text = json.dumps({**description, "tensors": files}, indent=1).encode()
        write_whole(StepPaths(folder).description, [text])
        return files | {StepPaths.description: (len(text), xxhash.xxh3_128_hexdigest(text))}

    def _put(self, folder: Path, name: str, tensor: torch.Tensor) -> Files:
        if name in self._files:
            saved, source, files = self._files[name]
            if saved() is tensor and all(_link(source / file, folder / file) for file in files):
                return files
            for file in files:  # writing through a link would change the earlier checkpoint
                (folder / file).unlink(missing_ok=True)
        if not isinstance(tensor, ShardedTensor):
            return dict([_write(tensor, folder, name)])
        calls = {e.rank: (_write, tensor, folder, f"{name}@{e.start // 4}") for e in tensor.extents}
        return dict(tensor.ranks.run(calls))

    def are_in(self, folder: Path, state: State, files: Mapping[str, tuple[int, str]]) -> None:
        """Record that ``folder`` holds these tensors, so that later saves can link to them."""
        parts = parts_by_tensor(files)
        self._files = {
            name: (weakref.ref(tensor), folder, {file: files[file] for file in parts[name].values()})
            for name, tensor in state[1].items()
        }

    def read(
        self,
        folder: Path,
        tensors: bool = True,
        allocate: Allocate | None = None,
        on_read: Callable[[str, torch.Tensor], None] = lambda name, tensor: None,
    ) -> State | None:
        """Read the outer state, optionally without tensors; return None if there is none.

        Each file is verified while it is read. ``on_read`` gets each tensor before the next one takes memory.

        Raises:
            UserError: A file is missing or damaged.
        """
        try:
            description = json.loads(StepPaths(folder).description.read_bytes())
            files = {name: (size, digest) for name, (size, digest) in description.pop("tensors").items()}
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise _damaged(StepPaths(folder).description, str(error)) from error
        if not tensors:
            return description, {}
        state: State = description, {}
        for name, parts in parts_by_tensor(files).items():
            if isinstance(target := allocate(name) if allocate else None, ShardedTensor):
                paths = {first: folder / file for first, file in parts.items()}
                state[1][name] = _read_sharded(paths, files, target, self._lends_files)
            else:
                values = [_read(folder / file, *files[file], self._lends_files) for file in parts.values()]
                state[1][name] = values[0] if len(values) == 1 else torch.cat(values)
            on_read(name, state[1][name])
        self.are_in(folder, state, files)
        return state


def parts_by_tensor(files: Iterable[str]) -> dict[str, dict[int, str]]:
    """Group file or tensor names by the tensor that they are part of, and sort them by their first element."""
    found: dict[str, dict[int, str]] = {}
    for file in files:
        name, _, first = file.removesuffix(".safetensors").rpartition("@")
        if not (name and first.isdigit()):
            name, first = file.removesuffix(".safetensors"), "0"
        found.setdefault(name, {})[int(first)] = file
    return {name: dict(sorted(parts.items())) for name, parts in found.items()}


def _write(tensor: torch.Tensor, folder: Path, name: str) -> tuple[str, tuple[int, str]]:
    target, content = folder / f"{name}.safetensors", _Hashed(tensor_files.write(name, tensor))
    with open(target, "wb") as file:
        for piece in content:
            file.write(piece)
        file.flush()
        os.fsync(file.fileno())
    return target.name, (content.size, content.hexdigest())


def read_range(paths: Mapping[int, Path], first: int, out: torch.Tensor) -> None:
    """Fill ``out`` from element ``first`` on of a float32 tensor, whose files are given by their first element."""
    _read_part(out, 4 * first, _locate(paths))


def _locate(paths: Mapping[int, Path]) -> list[tuple[Path, int, int, int]]:
    stored = []
    for first, path in paths.items():
        try:
            stored.append((path, 4 * first, *tensor_files.locate(path)))
        except (OSError, ValueError) as error:
            raise _damaged(path, str(error)) from error
    return stored


def _read_sharded(paths: Mapping[int, Path], files: Files, target: ShardedTensor, lend: bool) -> torch.Tensor:
    """Have each gateway read its part. If the size differs, return a meta tensor for the method to reject."""
    stored = _locate(paths)
    if (nbytes := sum(size for *_, size in stored)) != target.nbytes:
        return torch.empty(nbytes // 4, device="meta")
    hashes = {path: files[path.name] for path in paths.values()}
    # As bytes, a part is the stored tensor and not a view.
    parts = target.view(torch.uint8)
    target.ranks.run({e.rank: (_read_part, parts, e.start, stored, hashes, lend) for e in target.extents})
    return target


def _read_part(
    part: torch.Tensor,
    start: int,
    stored: Iterable[tuple[Path, int, int, int]],
    hashes: Mapping[Path, tuple[int, str]] | None = None,
    lend: bool = False,
) -> None:
    """Read a tensor's bytes from ``start`` on. Each file comes with its first byte, header length and data length.

    With ``hashes``, the part that has a file's first value also verifies that file.
    """
    memory = part.view(torch.uint8).numpy().data
    for path, first, header, size in stored:
        low = max(start, first)
        high = min(start + len(memory), first + size)
        if low >= high:
            continue
        values = memory[low - start : high - start]
        offset = header + low - first
        if hashes and low == first:
            with HashingReader(path) as reader:
                reader.skip_to(offset)
                reader.readinto(values)
                if reader.finish() != hashes[path]:
                    raise _damaged(path, "it does not match its hash")
        else:
            with open(path, "rb") as file:
                file.seek(offset)
                if file.readinto(values) != len(values):
                    raise _damaged(path, "it is truncated")
        if lend and len(values) == len(memory):
            remember_file(part, path, offset)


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


def _read(path: Path, size: int, digest: str, lend: bool) -> torch.Tensor:
    try:
        with open(path, "rb") as file:
            content = _Hashed(iter(lambda: file.read(tensor_files.PIECE), b""))
            tensor, _ = tensor_files.read(path.stem, map(bytes, content))
    except FileNotFoundError:
        raise _damaged(path, "it is missing") from None
    except (OSError, ValueError) as error:
        raise _damaged(path, str(error)) from error
    if (content.size, content.hexdigest()) != (size, digest):
        raise _damaged(path, "it does not match its hash")
    if lend:
        remember_file(tensor, path, size - tensor.nbytes)
    return tensor


def _damaged(path: Path, why: str) -> Damaged:
    problem = f"{path} is damaged ({why})"
    error = Damaged(
        Finding(f"checkpoint.folder: {problem}", f"remove {path.parent} to resume from an older one")
    )
    error.problem = problem
    return error


def _link(source: Path, target: Path) -> bool:
    """Hard-link a file, or copy it if links are unsupported. Return False if the source is missing."""
    try:
        link_or_copy(source, target)
    except FileNotFoundError:
        return False
    return True


def write_outer(folder: Path, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
    """Write outer state without sharing files with earlier saves. Raises OSError."""
    OuterParts().write(folder, (description, tensors))
