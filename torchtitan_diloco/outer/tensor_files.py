"""Move flat tensors between memory and files, without holding a second copy.

A tensor is streamed in safetensors format, one per file, or offloaded to a file that is mapped in its place.
"""

import json
import logging
import math
import os
import shutil
import tempfile
import time
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

import numpy as np
import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

PIECE = 1 << 20  # bytes
HEADER_LIMIT = 1 << 16  # bytes; one tensor needs about 100
NAMES = {torch.float32: "F32", torch.float64: "F64", torch.bfloat16: "BF16"}
DTYPES = {name: dtype for dtype, name in NAMES.items()}


def _head(name: str, tensor: torch.Tensor) -> bytes:
    entry = {"dtype": NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [0, tensor.nbytes]}
    text = json.dumps({name: entry}).encode()
    text += b" " * (-len(text) % 8)  # the values are aligned
    return len(text).to_bytes(8, "little") + text


def length(name: str, tensor: torch.Tensor) -> int:
    """Return the number of bytes that ``write`` yields."""
    return len(_head(name, tensor)) + tensor.nbytes


def write(name: str, tensor: torch.Tensor) -> Iterator[bytes | memoryview]:
    """Yield the file in chunks. The tensor must be contiguous, on the CPU, and not modified meanwhile."""
    yield _head(name, tensor)
    values = tensor.view(torch.uint8).numpy().data
    for start in range(0, len(values), PIECE):
        yield values[start : start + PIECE]


def read(name: str, pieces: Iterator[bytes]) -> tuple[torch.Tensor, int]:
    """Read a file that holds only the named flat tensor. Return the tensor and the file's length.

    Raises ValueError for other content, before allocating memory, or for a truncated file.
    """
    start = b""
    while len(start) < 8 or len(start) < 8 + _head_length(start):
        piece = next(pieces, None)
        if piece is None:
            raise ValueError(f"{name} ends in its header")
        start += piece
    at = 8 + _head_length(start)
    flat = buffer_pool.empty(*_described(name, start[8:at]))
    values = flat.view(torch.uint8).numpy().data
    filled = 0
    piece = start[at:]
    while piece is not None:
        if filled + len(piece) > len(values):
            raise ValueError(f"{name} is longer than its header says")
        values[filled : filled + len(piece)] = piece
        filled += len(piece)
        piece = next(pieces, None)
    if filled < len(values):
        raise ValueError(f"{name} ends after {filled} of {len(values)} bytes")
    return flat, at + filled


def locate(path: Path) -> tuple[int, int]:
    """Return the byte offset and length of the values in a file named after its tensor. Raises OSError or ValueError."""
    with open(path, "rb") as file:
        numel, dtype = _described(path.stem, file.read(_head_length(file.read(8))))
        return file.tell(), numel * dtype.itemsize


def _head_length(start: bytes) -> int:
    count = int.from_bytes(start[:8], "little")
    if count > HEADER_LIMIT:
        raise ValueError(f"a header of {count} bytes is too large")
    return count


def _described(name: str, head: bytes) -> tuple[int, torch.dtype]:
    """Elements and dtype of the one flat tensor that a header describes."""
    try:
        entry = json.loads(head)[name]
        shape = entry["shape"]
        dtype = DTYPES[entry["dtype"]]
        offsets = entry["data_offsets"]
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"the header of {name} is malformed") from error
    if len(shape) != 1 or not isinstance(shape[0], int) or shape[0] < 0:
        raise ValueError(f"{name} has shape {shape}, which is not flat")
    if offsets != [0, math.prod(shape) * dtype.itemsize]:
        raise ValueError(f"{name} has {shape[0]} values at bytes {offsets}")
    return shape[0], dtype


def remember_file(tensor: torch.Tensor, path: Path, offset: int) -> None:
    """Note that a file holds a flat tensor's bytes from ``offset`` on. The tensor must not change. Raises OSError."""
    vars(tensor)["file"] = path, offset, _identity(path.stat())


def offload(tensor: torch.Tensor, folder: Path) -> None:
    """Map a flat tensor from its file or a ``mapped_copy``, in place, so that all its holders release the memory.

    A heal must keep the old outer state until the new one is complete, because the island falls back on it if the source
    is lost. State that was read from a checkpoint is mapped from there instead of being written again.
    """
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
    with suppress(OSError), open(path, "rb") as file:  # the checkpoint may have been pruned
        if _identity(os.fstat(file.fileno())) == identity:
            # PyTorch needs writable memory. With "c", no write could reach the file.
            mapped = np.memmap(file, np.uint8, "c", offset, tensor.nbytes)
            return torch.from_numpy(mapped).view(tensor.dtype)
    return None


def _identity(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns


def mapped_copy(tensor: torch.Tensor, folder: Path) -> torch.Tensor:
    """Copy a flat tensor to an unnamed file, which disappears with the copy or the process. Raises OSError."""
    # A full disk would stop the journal and checkpoints.
    if shutil.disk_usage(folder).free < 2 * tensor.nbytes:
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
