"""Files of tensors that the hub's manifest names: immutable, one for each version of each part, with a checksum."""

import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch

from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer import tensor_files
from torchtitan_diloco.outer.digest import Checksum
from torchtitan_diloco.outer.offload import mapped_copy
from torchtitan_diloco.store import milestones
from torchtitan_diloco.store.commit_marker import hashed
from torchtitan_diloco.store.folder import ANY_STEP, MILESTONES
from torchtitan_diloco.util.files import DIRECT_BYTES, sync, write_whole

CHECKSUM = "xxh3_128"
PINNED = "workers"
"""Subfolder of a worker's milestone folder."""


class TensorFiles:
    """Tensor files in a local folder. A manifest entry holds a file's name and length and the tensor's checksum."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError."""
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def of(self, spec: RunSpec) -> None:
        """Set the run that the files belong to."""

    def read(self, name: str, entry: Mapping[str, Any]) -> torch.Tensor:
        """Raises ValueError naming the file that is missing or damaged."""
        path = self._folder / entry["file"]
        try:
            with open(path, "rb") as file:
                tensor, _ = tensor_files.read(name, iter(lambda: file.read(tensor_files.PIECE), b""))
        except (ValueError, OSError) as error:
            raise ValueError(f"{path} is damaged: {error}") from error
        if checksum(tensor) != entry[CHECKSUM]:
            raise ValueError(f"{path} is damaged: it does not match its checksum")
        return tensor

    def write(self, file: str, name: str, tensor: torch.Tensor) -> dict[str, Any]:
        """Write a tensor durably and return its manifest entry. Raises OSError."""
        # Only a restart reads the state again, so it must not push the result log out of the page cache.
        write_whole(
            self._folder / file, tensor_files.write(name, tensor), direct=tensor.nbytes >= DIRECT_BYTES
        )
        return {"file": file, "bytes": tensor_files.length(name, tensor), CHECKSUM: checksum(tensor)}

    def offload(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return an equal tensor that a temporary file backs. Raises OSError."""
        return mapped_copy(tensor, self._folder)

    def remove(self, files: Collection[str]) -> None:
        for file in files:
            (self._folder / file).unlink(missing_ok=True)

    def keep(self, files: Collection[str]) -> None:
        """Remove every file not in ``files``."""
        self.remove([path.name for path in self._folder.iterdir() if path.name not in files])

    def pin(self, file: str, milestone: str, target: str) -> tuple[int, str]:
        """Keep a file for a milestone of a hub on another machine, and return its size and hash. Raises OSError."""
        path = self._pinned / milestone / target
        milestones.link_or_copy(self._folder / file, path)
        for folder in (path.parent, self._pinned):
            sync(folder)
        return hashed(path)

    def keep_pinned(self, names: Collection[str]) -> None:
        """Remove the pinned files of every milestone not in ``names``."""
        for path in self._pinned.glob(ANY_STEP):
            if path.name not in names:
                shutil.rmtree(path, ignore_errors=True)

    @property
    def _pinned(self) -> Path:
        return self._folder.parent / MILESTONES / PINNED


def checksum(tensor: torch.Tensor) -> str:
    running = Checksum()  # xxhash's one-shot functions may hold the GIL, which would stall the event loop
    running.add(tensor.numpy())
    return running.hex()


def fragment_of(name: str) -> int:
    """Parse the fragment index from a tensor or file name: anchor.3, momentum.3, residual.3[0:10]."""
    digits = name.partition(".")[2]
    return int(digits[: next((i for i, c in enumerate(digits) if not c.isdigit()), len(digits))])
