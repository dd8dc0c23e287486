"""Export a run's global parameters in TorchTitan or Hugging Face format.

The state dict is written in parts, so that never more than a shard and a part are in memory.
"""

import json
import os
import re
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, WriteItem
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.chat import chat_file
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import FULL, UserError, refused_by_disk, unwritable
from torchtitan_diloco.store.migrations.chat import EARLIER
from torchtitan_diloco.store.model_record import AVERAGED, EXPORTED_BY
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.util.files import appearing_folder, files_below
from torchtitan_diloco.workflows.export.checkpoints import Checkpoint, reading
from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers
from torchtitan_diloco.workflows.export.model import Part, TrainedModel

Format = Literal["dcp", "hf", "safetensors"]
Dtype = Literal["float32", "bfloat16"]

SHARD_BYTES = 1 << 30
"""Shard size. A shard is held in memory while it is written, twice for safetensors."""


@dataclass(slots=True)
class Exported:
    """An export's size in bytes, whether ``transformers`` can load it, and notes for the user.

    ``warnings`` says where a prompt may get other token ids than in training.
    """

    bytes: int
    for_transformers: bool = False
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    format: Format | None = None


def export(
    checkpoint: Checkpoint, config: RunConfig, to: Path, form: Format | None, dtype: Dtype
) -> Exported:
    """Write the global parameters in ``checkpoint`` atomically to the new folder ``to``.

    The model and the tokenizer are those of the checkpoint's record. Without one, they come from ``config``.
    Without a ``form``, the format is "hf" if ``transformers`` loads that as the trained model, and otherwise "safetensors".

    Raises:
        UserError: The checkpoint is damaged or does not match ``config``, or the write fails.
    """
    cpu.install()
    trained = TrainedModel.of(checkpoint, config)
    notes = trained.notes(config)
    try:
        done = write(checkpoint, trained, to, form or "hf", dtype)
    except NotForTransformers as error:
        if form:
            raise
        notes.append(f"the format is safetensors, because {error.reason}")
        done = write(checkpoint, trained, to, "safetensors", dtype)
    done.notes[:0] = notes
    return done


def write(checkpoint: Checkpoint, trained: TrainedModel, to: Path, form: Format, dtype: Dtype) -> Exported:
    """Like `export`, for a given format. Raises NotForTransformers before it reads any weights."""
    done = Exported(0, format=form)
    try:
        with appearing_folder(to, clean=False) as folder, reading(checkpoint):
            if form == "hf":
                done.notes += trained.describe(folder, dtype)
                done.warnings += _encoding_warnings(trained)
                done.for_transformers = (folder / "config.json").is_file()
            _write_weights(checkpoint, trained, folder, form, getattr(torch, dtype))
            if checkpoint.earlier:
                (folder / AVERAGED).write_text(json.dumps({"steps": checkpoint.averaged_steps}) + "\n")
            done.bytes = sum(file.stat().st_size for file in files_below(folder))
    except OSError as error:
        raise unwritable(to, error, "--output") from None
    except Exception as error:
        if (failed := _failed_write(error)) is None:
            raise
        raise unwritable(to, failed, "--output") from None
    return done


def _write_weights(
    checkpoint: Checkpoint, trained: TrainedModel, folder: Path, form: Format, dtype: torch.dtype
) -> None:
    model = trained.model
    # Rounding a buffer such as the routing bias would choose other experts.
    parts = cast(model.global_parameters(checkpoint), dtype, model.buffers())
    if form != "dcp":
        write_safetensors(folder, map(model.adapter().to_hf if form == "hf" else model.stored, parts))
        return
    kept = model.stored(model.buffers())
    write_dcp(folder, map(model.stored, parts), model.stored(model.blank), dtype, kept=kept)
    if trained.record is not None:
        trained.record.write(folder)


def _encoding_warnings(trained: TrainedModel) -> Iterator[str]:
    """Say where a checkpoint of an earlier release leaves the ids of a prompt in doubt."""
    config = trained.config
    is_unrecorded_chat = not trained.identity and not config.data.sources and chat_file(config.training)
    if trained.identity.get("training.chat_encoding") == EARLIER or is_unrecorded_chat:
        yield (
            "this model was trained on conversations as releases before 0.4.0 encode them: after a BOS token, and "
            "without the chat template's special tokens. apply_chat_template may give other token ids than the model "
            "was trained on"
        )
    with suppress(UserError):  # the export's notes report a missing tokenizer
        if trained.adds_bos() is None and vocabulary_of(config.model.hf_assets_path).bos_id is not None:
            yield (
                "this checkpoint does not record whether its documents began with BOS, and its corpora are not here. "
                "The exported tokenizer may start a prompt differently than training did"
            )


def _failed_write(error: Exception) -> OSError | None:
    """Recover a failed write from the errors of safetensors, tokenizers and DCP, none of which raises OSError."""
    if found := re.search(r"\(os error (\d+)\)|Os \{ code: (\d+)", str(error)):
        number = int(found[1] or found[2])
        return OSError(number, os.strerror(number))
    cause = refused_by_disk(error)
    return cause if cause and cause.errno in FULL else None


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
        self._sizes = sizes
        self._shard_bytes = shard_bytes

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
        self._parts = parts
        self._part = Part()

    def lookup_object(self, index: MetadataIndex) -> torch.Tensor:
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
