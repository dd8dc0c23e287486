"""Move outer state that is being replaced from memory to scratch files.

A heal must keep the old state until the new one is complete, because the island falls back on it if the source is lost.
State that was read from a checkpoint is mapped from there instead of being written again.
"""

import logging
import os
import shutil
import tempfile
import time
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

import numpy as np
import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)


def remember_file(tensor: torch.Tensor, path: Path, offset: int) -> None:
    """Note that a file holds a flat tensor's bytes from ``offset`` on. The tensor must not change. Raises OSError."""
    vars(tensor)["file"] = path, offset, _identity(path.stat())


def offload(tensor: torch.Tensor, folder: Path) -> None:
    """Map a flat tensor from its file or a ``mapped_copy``, in place, so that all its holders release the memory."""
    if tensor.nbytes < buffer_pool.SMALL or vars(tensor).get("offloaded"):
        return
    try:
        mapped = _mapped_file(tensor)
        tensor.data = mapped_copy(tensor, folder) if mapped is None else mapped
    except OSError as error:
        logger.warning(
            "the old outer state stays in memory during this heal: cannot write to %s (%s)", folder, error
        )
        return
    vars(tensor)["offloaded"] = True
    buffer_pool.release()


def _mapped_file(tensor: torch.Tensor) -> torch.Tensor | None:
    """Map the file that ``remember_file`` has named. Return None if there is none, or it is gone or has changed."""
    if "file" not in vars(tensor):
        return None
    path, offset, identity = vars(tensor)["file"]
    with suppress(OSError), open(path, "rb") as file:
        if _identity(os.fstat(file.fileno())) == identity:
            # PyTorch needs writable memory. With "c", no write could reach the file.
            mapped = np.memmap(file, np.uint8, "c", offset, tensor.nbytes)
            return torch.from_numpy(mapped).view(tensor.dtype)
    return None


def _identity(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def mapped_copy(tensor: torch.Tensor, folder: Path) -> torch.Tensor:
    """Copy a flat tensor to an unnamed file, which disappears with the copy or the process. Raises OSError."""
    if (
        shutil.disk_usage(folder).free < 2 * tensor.nbytes
    ):  # a full disk would stop the journal and checkpoints
        raise OSError(f"{folder} has too little free space")
    with ExitStack() as on_error:
        file = on_error.enter_context(tempfile.TemporaryFile(dir=folder))
        file.write(tensor.view(torch.uint8).numpy().data)
        file.flush()
        os.fsync(file.fileno())  # dirty pages still take memory, and write errors may appear only here
        mapped = np.memmap(file, np.uint8, "r+")
        on_error.pop_all()
    weakref.finalize(mapped, _close_later, file).atexit = False
    return torch.from_numpy(mapped).view(tensor.dtype)


def _close_later(file: IO[bytes]) -> None:
    """Outlast the mapping: the last close frees the file's blocks, which is too slow for the hub's event loop."""

    def close() -> None:
        time.sleep(1.0)
        file.close()

    start_thread("close-file", close, on_failure=report_only)
