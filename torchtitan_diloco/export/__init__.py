"""Export a run's global parameters in TorchTitan or Hugging Face format."""

import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import torch
from torch.distributed.checkpoint.api import CheckpointException

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.checkpoint.commit_marker import broken
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.atomic import appearing_folder
from torchtitan_diloco.errors import UserError, unwritable
from torchtitan_diloco.export.checkpoints import Anchors, Checkpoint
from torchtitan_diloco.outer.fragments import fingerprint
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.titan import cpu

Format = Literal["dcp", "hf", "safetensors"]
Dtype = Literal["float32", "bfloat16"]


@dataclass(slots=True)
class Exported:
    """An export's size in bytes, whether ``transformers`` can load it, and notes for the user."""

    bytes: int
    for_transformers: bool = False
    notes: list[str] = field(default_factory=list)


def export(checkpoint: Checkpoint, config: RunConfig, to: Path, form: Format, dtype: Dtype) -> Exported:
    """Write the global parameters in ``checkpoint`` atomically to the new folder ``to``.

    Raises:
        UserError: The checkpoint is damaged or does not match ``config``, or the write fails.
    """
    cpu.install()
    from torchtitan_diloco.export import formats
    from torchtitan_diloco.export.model import BlankModel
    from torchtitan_diloco.titan.warm_start import some

    model, kind = BlankModel(config), getattr(torch, dtype)
    done = Exported(0)
    if form == "hf":
        parameters, buffers = model.without_hf_name()
        if parameters:
            raise UserError(
                f"--format: TorchTitan has no Hugging Face name for {some(parameters)} of this model; give "
                "--format safetensors, or dcp"
            )
        if buffers:
            done.notes.append(f"without {some(buffers)}, which Hugging Face's model does not have")
    if checkpoint.anchors:
        fragments = partition(config.semi_sync, model.specs)
        if checkpoint.outer["own"]["layout"] != fingerprint(fragments):
            raise UserError(
                f"RUN: {checkpoint.folder} was written with another [model], or other [semi_sync] fragments, than the "
                "configuration specifies; give the one that the run was started with (--config)"
            )
        parts = model.filled(Anchors(checkpoint, fragments))
    else:
        if damage := broken(checkpoint.folder, checkpoint.files, checkpoint.files):
            raise UserError(
                f"RUN: {checkpoint.folder} is damaged ({damage}); give another --step or --island"
            )
        parts = model.loaded(checkpoint)
    parts = formats.cast(parts, kind)
    try:
        with appearing_folder(to, clean=False) as folder, warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="torch.distributed is")
            if form == "dcp":
                formats.write_dcp(folder, parts, model.blank, kind)
            elif form == "safetensors":
                formats.write_safetensors(folder, parts)
            else:
                formats.write_safetensors(folder, map(model.adapter().to_hf, parts))
                shape = model.spec.model
                source = resolve(config.model.hf_assets_path)
                lacking = formats.copy_assets(source, folder, shape.dim, len(shape.layers), shape.vocab_size)
                done.for_transformers = not lacking
                if lacking:
                    done.notes.append(lacking)
            done.bytes = sum(file.stat().st_size for file in folder.iterdir())
    except CheckpointException as error:
        raise UserError(
            f"RUN: {checkpoint.folder} cannot be read; give another --step or --island"
        ) from error
    except OSError as error:
        raise unwritable(to, error, "--to") from None
    return done
