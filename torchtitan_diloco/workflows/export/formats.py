"""Writes a state dict that comes in parts, so that never more than a shard and a part are in memory."""

import json
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, WriteItem
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from torchtitan_diloco.store.model_record import EXPORTED_BY
from torchtitan_diloco.workflows.export.model import Part

SHARD_BYTES = 1 << 30
"""Shard size. A shard is held in memory while it is written, twice for safetensors."""


def cast(parts: Iterable[Part], dtype: torch.dtype, kept: Collection[str] = ()) -> Iterator[Part]:
    """Convert the floating-point tensors, apart from those in ``kept``."""
    for part in parts:
        yield {n: t.to(dtype) if t.is_floating_point() and n not in kept else t for n, t in part.items()}


def write_safetensors(folder: Path, parts: Iterable[Part], shard_bytes: int = SHARD_BYTES) -> None:
    """``model-00001-of-00003.safetensors`` and so on, with their index, as ``transformers`` and TorchTitan read them."""
    where: dict[str, int] = {}
    shard: Part = {}
    total = count = 0

    def flush() -> None:
        nonlocal count, shard
        count += 1
        where.update(dict.fromkeys(shard, count))
        save_file(shard, folder / f"{count}.tmp", metadata={"format": "pt"})
        shard = {}

    for part in parts:
        for name, tensor in part.items():
            if shard and sum(t.nbytes for t in shard.values()) + tensor.nbytes > shard_bytes:
                flush()
            shard[name] = tensor.contiguous()
            total += tensor.nbytes
    flush()
    named = {number: f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)}
    for number, name in named.items():
        (folder / f"{number}.tmp").rename(folder / name)
    metadata = {"total_size": total, **EXPORTED_BY}
    index = {"metadata": metadata, "weight_map": {n: named[i] for n, i in sorted(where.items())}}
    described = folder / "model.safetensors.index.json"
    described.write_text(json.dumps(index, indent=2) + "\n")
    for name in named.values():  # safetensors creates owner-only files
        shutil.copymode(described, folder / name)


class _Shards(dcp.FileSystemWriter):
    """Write several files in sequence, because DCP retains a file's tensors until the file is complete."""

    def __init__(self, folder: Path, sizes: Mapping[str, int], shard_bytes: int) -> None:
        # Disable copy-ahead, which reorders tensors when a GPU is present.
        super().__init__(folder, per_thread_copy_ahead=0)
        self._sizes, self._shard_bytes = sizes, shard_bytes

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        shards: list[list[WriteItem]] = [[]]
        held = 0
        for item in plan.items:
            size = self._sizes[item.index.fqn]
            if shards[-1] and held + size > self._shard_bytes:
                shards.append([])
                held = 0
            shards[-1].append(item)
            held += size
        results = []
        for number, items in enumerate(shards):
            prefix = replace(plan.storage_data, prefix=f"{plan.storage_data.prefix}{number}_")
            results += super().write_data(replace(plan, items=items, storage_data=prefix), planner).wait()
        done: Future[list[WriteResult]] = Future()
        done.set_result(results)
        return done


class _LazyPlanner(DefaultSavePlanner):
    """Fetch each tensor lazily as it is written, in state dict order."""

    def __init__(self, parts: Iterator[Part]) -> None:
        super().__init__()
        self._parts, self._part = parts, Part()

    def lookup_object(self, index: MetadataIndex) -> Any:
        while index.fqn not in self._part:
            self._part = next(self._parts)
        return self._part[index.fqn]


def write_dcp(
    folder: Path,
    parts: Iterable[Part],
    blank: Mapping[str, torch.Tensor],
    dtype: torch.dtype,
    shard_bytes: int = SHARD_BYTES,
    *,
    kept: Collection[str] = (),
) -> None:
    """Write a model-only DCP checkpoint. ``blank`` is the full state dict on the meta device; see `cast` for ``kept``."""
    (whole,) = cast([dict(blank)], dtype, kept)
    writer = _Shards(folder, {name: tensor.nbytes for name, tensor in whole.items()}, shard_bytes)
    dcp.save(whole, storage_writer=writer, planner=_LazyPlanner(iter(parts)), no_dist=True)
