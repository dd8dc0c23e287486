"""Run TorchTitan's synchronous saves and loads on the checkpoint process group.

TorchTitan passes no group to DCP. Ranks would wait for each other's disks in an NCCL collective, under the training timeout.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torchtitan.components.checkpointer import dcp as upstream

_CONSOLIDATE = "consolidate_safetensors_files_on_every_rank"


@contextmanager
def checkpoint_group(
    group: dist.ProcessGroup | None,
    writer: dcp.StorageWriter | None = None,
    reader: dcp.StorageReader | None = None,
) -> Iterator[None]:
    """Pass ``group`` to the DCP calls that TorchTitan's checkpoint manager makes within the context.

    ``writer`` and ``reader`` go to the calls for which TorchTitan has none.
    """
    namespace = vars(upstream)
    before = {name: namespace[name] for name in ("dcp", _CONSOLIDATE)}

    def save(*arguments: Any, storage_writer: dcp.StorageWriter | None = None, **named: Any) -> Any:
        return dcp.save(*arguments, storage_writer=storage_writer or writer, process_group=group, **named)

    bound = {"save": save, "load": partial(dcp.load, storage_reader=reader, process_group=group)}
    namespace["dcp"] = SimpleNamespace(**vars(dcp) | bound)
    namespace[_CONSOLIDATE] = partial(before[_CONSOLIDATE], process_group=group)
    try:
        yield
    finally:
        namespace.update(before)
