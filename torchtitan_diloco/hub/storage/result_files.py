"""The encoded results of the result log, one file each, named by the key of the state they apply to."""

from collections.abc import Collection
from pathlib import Path

import numpy as np
import torch

from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.util.files import write_whole

KEY = 32 * "[0-9a-f]"  # glob pattern of a state key


class ResultFiles:
    """Result files in a local folder. Methods that access it raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def place(self, parent: str, record: SlotRecord, payload: torch.Tensor | None) -> str:
        """Return where islands download a result. ``payload`` is given while it is in memory."""
        return f"/log/{parent}"

    def lost(self) -> set[str]:
        """Return, once, the results that another process has failed to read."""
        return set()

    def write(self, parent: str, payload: torch.Tensor) -> None:
        self._folder.mkdir(exist_ok=True)
        write_whole(self._path(parent), [payload.numpy().data])

    def read(self, parent: str, nbytes: int) -> torch.Tensor:
        """Map a result into memory. Raises ValueError if the file is truncated."""
        return torch.from_numpy(np.memmap(self._path(parent), np.uint8, "c", shape=nbytes))

    def remove(self, parents: Collection[str]) -> None:
        for parent in parents:
            self._path(parent).unlink(missing_ok=True)

    def keep(self, parents: Collection[str]) -> None:
        """Remove the files of all other results, including unfinished ones."""
        for path in self._folder.glob(f"*{KEY}.*"):
            if path.stem not in parents:
                path.unlink(missing_ok=True)

    def _path(self, parent: str) -> Path:
        return self._folder / f"{parent}.bin"
