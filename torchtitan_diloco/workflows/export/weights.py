"""Export a run's global parameters in TorchTitan or Hugging Face format."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import torch

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.chat import EARLIER, chat_file
from torchtitan_diloco.data.tokens.vocabulary import vocabulary_of
from torchtitan_diloco.errors import FULL, UserError, refused_by_disk, unwritable
from torchtitan_diloco.store.model_record import AVERAGED
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.util.atomic import appearing_folder
from torchtitan_diloco.util.paths import files_below
from torchtitan_diloco.workflows.export.checkpoints import Checkpoint, reading

if TYPE_CHECKING:
    from torchtitan_diloco.workflows.export.trained import TrainedModel

Format = Literal["dcp", "hf", "safetensors"]
Dtype = Literal["float32", "bfloat16"]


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
    from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers
    from torchtitan_diloco.workflows.export.trained import TrainedModel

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


def write(checkpoint: Checkpoint, trained: "TrainedModel", to: Path, form: Format, dtype: Dtype) -> Exported:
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
    checkpoint: Checkpoint, trained: "TrainedModel", folder: Path, form: Format, dtype: torch.dtype
) -> None:
    from torchtitan_diloco.workflows.export import formats

    model = trained.model
    # Rounding a buffer such as the routing bias would choose other experts.
    parts = formats.cast(model.global_parameters(checkpoint), dtype, model.buffers())
    if form != "dcp":
        formats.write_safetensors(folder, map(model.adapter().to_hf if form == "hf" else model.stored, parts))
        return
    kept = model.stored(model.buffers())
    formats.write_dcp(folder, map(model.stored, parts), model.stored(model.blank), dtype, kept=kept)
    if trained.record is not None:
        trained.record.write(folder)


def _encoding_warnings(trained: "TrainedModel") -> Iterator[str]:
    """Say where a checkpoint of an earlier release leaves the ids of a prompt in doubt."""
    config = trained.config
    is_unrecorded_chat = not trained.identity and not config.data.sources and chat_file(config.training)
    if trained.identity.get("training.chat_encoding") == EARLIER or is_unrecorded_chat:
        yield (
            "this model was trained on conversations as releases before 0.4.0 encode them: after a BOS token, and "
            "without the chat template's special tokens. apply_chat_template may give other token ids than the model "
            "was trained on"
        )
    with suppress(UserError):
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
