"""Hash the files of a distributed checkpoint (DCP) while they are written and read, which saves a pass over them."""

import io
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch.distributed.checkpoint as dcp
import xxhash
from torch.distributed.checkpoint.filesystem import FileSystem
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, ReadItem
from torch.futures import Future

from torchtitan_diloco.store.commit_marker import Files, HashingReader


def hashing_writer(folder: Path, hashes: dict[str, tuple[int, str]], **options: Any) -> dcp.FileSystemWriter:
    """Return DCP's writer, made to add the size and hash of each file that it closes to ``hashes``, by name."""
    writer = dcp.FileSystemWriter(folder, **options)
    writer.fs = _HashingFileSystem(hashes)
    return writer


class _HashingFileSystem(FileSystem):
    def __init__(self, hashes: dict[str, tuple[int, str]]) -> None:
        self._hashes = hashes

    @contextmanager
    def create_stream(self, path: str | os.PathLike[str], mode: str) -> Iterator[io.IOBase]:
        with _HashingFile(io.FileIO(path, mode)) as file:
            yield file
        self._hashes[Path(path).name] = file.size, file.state.hexdigest()


class _HashingFile(io.BufferedWriter):
    def __init__(self, raw: io.FileIO) -> None:
        super().__init__(raw)
        self.state = xxhash.xxh3_128()
        self.size = 0

    def write(self, data: Any) -> int:
        count = super().write(data)
        self.state.update(data)
        self.size += count
        return count


class VerifyingReader(dcp.FileSystemReader):
    """Loads a rank's tensors from the ``files`` that it verifies in the same pass, and all else once all are intact.

    A rank verifies the files that it has written, so with an unchanged number of ranks it needs all of their bytes anyway.
    Pickled objects and other ranks' files wait for the result. After damage, the loaded tensors hold arbitrary values.

    Args:
        collect: All-gathers a value among the ranks that load.

    Attributes:
        damage: The first damaged file of any rank, and its fault. The load fails on all ranks if there is one.
    """

    def __init__(self, folder: Path, files: Files, collect: Callable[[str], Sequence[str]]) -> None:
        super().__init__(folder)
        self.damage = ""
        self._folder = folder
        self._files = files
        self._collect = collect

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        tensors: dict[str, dict[tuple[int, int], list[ReadItem]]] = {
            name: defaultdict(list) for name in self._files
        }
        later = []
        for item in plan.items:
            stored = self.storage_data[item.storage_index]
            if item.type != LoadItemType.BYTE_IO and stored.relative_path in tensors:
                tensors[stored.relative_path][stored.offset, stored.length].append(item)
            else:
                later.append(item)
        faults = (self._read_file(name, tensors[name], planner, later) for name in self._files)
        own = next(filter(None, faults), "")
        self.damage = next(filter(None, self._collect(own)), "")
        if self.damage:
            raise ValueError(self.damage)
        return super().read_data(replace(plan, items=later), planner)

    def _read_file(
        self,
        name: str,
        tensors: Mapping[tuple[int, int], list[ReadItem]],
        planner: LoadPlanner,
        later: list[ReadItem],
    ) -> str:
        """Load tensors, given by offset and length, in the file's order. Return its fault, or "" if it is intact."""
        try:
            with HashingReader(self._folder / name) as file:
                for (offset, length), items in sorted(tensors.items()):
                    file.skip_to(offset)
                    try:
                        self._load(file.read(length), items, planner)
                    except Exception:  # noqa: BLE001 - raised by the second attempt, unless damage is the cause
                        later += items
                is_intact = file.finish() == self._files[name]
        except OSError as error:
            return f"{name} cannot be read ({error.strerror})"
        return "" if is_intact else f"{name} does not match its hash"

    def _load(self, content: bytes, items: list[ReadItem], planner: LoadPlanner) -> None:
        """Have DCP's reader load one stored tensor from its bytes."""
        index = items[0].storage_index
        reader = dcp.FileSystemReader(self._folder)
        reader.fs = _InMemory(content)
        reader.storage_data = {index: replace(self.storage_data[index], offset=0)}
        reader.read_data(LoadPlan(items), planner).wait()


class _InMemory(FileSystem):
    """Gives every file the same content."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    @contextmanager
    def create_stream(self, path: str | os.PathLike[str], mode: str) -> Iterator[io.IOBase]:
        yield io.BytesIO(self._content)
