"""Read the metadata of a distributed checkpoint (DCP), whichever supported PyTorch wrote it."""

from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint._storage_utils import _storage_setup
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import TensorProperties

from torchtitan_diloco.errors import UserError


@cache
def accept_newer_metadata() -> None:
    """Let torch 2.14 read later checkpoints. They add each tensor's strides, which loading in place does not need."""
    if hasattr(TensorProperties, "strides"):
        return
    properties: Any = TensorProperties
    restore = properties.__setstate__
    properties.__setstate__ = lambda self, state: restore(self, state[:5] if len(state) == 6 else state)


def stored_keys(folder: str, setting: str) -> set[str]:
    """Return the flat keys of the checkpoint at a path or URL. Raises UserError if its metadata is unreadable."""
    return set(read_metadata(folder, setting).state_dict_metadata)


def read_metadata(folder: str, setting: str) -> Any:
    """Return the ``Metadata`` of the checkpoint at a path or URL. Raises UserError if it is unreadable."""
    accept_newer_metadata()
    reader: Any = _storage_setup(None, folder, reader=True)
    try:
        return reader.read_metadata()
    except Exception as error:  # unpickling can raise anything
        cause = f"; it is damaged, or needs a newer PyTorch than {torch.__version__}"
        raise UserError(
            f"{setting}: {folder}/.metadata cannot be read ({error}){'' if isinstance(error, OSError) else cause}"
        ) from error


class RepeatedReader(FileSystemReader):
    """A reader for many loads from one checkpoint. It unpickles the metadata, which grows with layers and ranks, once."""

    def __init__(self, folder: str, setting: str) -> None:
        """Raises UserError if the metadata is unreadable."""
        super().__init__(folder)
        self._metadata = read_metadata(folder, setting)

    def read_metadata(self, *args: Any, **kwargs: Any) -> Any:
        return self._metadata


def first_failure(error: CheckpointException) -> tuple[int, str]:
    """Return the lowest rank that failed, and the first line of its error."""
    rank = min(error.failures)
    reason, _ = error.failures[rank]
    return rank, (str(reason).strip() or type(reason).__name__).splitlines()[0]


def has_stacked_projections(folder: str) -> bool:
    """Whether plain TorchTitan 0.4 or later wrote the checkpoint. False if it is unreadable, which loading reports."""
    with suppress(UserError):
        return is_stacked(stored_keys(folder, ""))
    return False


def is_stacked(keys: Iterable[str]) -> bool:
    """Whether these are the flat keys of a checkpoint of plain TorchTitan 0.4 or later."""
    return any(key.endswith((".w13.weight", ".wqkv.weight")) for key in keys)
