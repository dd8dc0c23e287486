"""Say what a run keeps of its initial weights, and what it drops, before a job waits in a queue."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.hf_config import chosen_rope
from torchtitan_diloco.config.hf_fields import fields_of
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.checkpoint.initial_tensors import (
    Shapes,
    Wanted,
    match_dcp,
    match_safetensors,
    require_step,
)
from torchtitan_diloco.titan.checkpoint.titan_02 import DATA_RESTARTS, is_titan_02
from torchtitan_diloco.titan.checkpoint.weight_files import (
    INDEX,
    SINGLE,
    Unchecked,
    dcp_headers,
    require_checkpoint,
    require_numbered_shards,
    safetensors_files,
)
from torchtitan_diloco.titan.hf.initial_weights import require_own_config, saved_name
from torchtitan_diloco.workflows.check.branch import model_changes, rate_jump
from torchtitan_diloco.workflows.check.expected_tensors import hf_tensors, titan_tensors
from torchtitan_diloco.workflows.plan.model_size import known_shape

_STATES = {"optimizer": "the optimizer's state", "train_state": "the step"}
"""What a checkpoint can give besides the weights. ``data.reading.branches`` reports on the data position."""
_KEEP_LAYERS = "raise model.n_layers to keep all of them"


def warm_start_findings(
    config: RunConfig, shape: Shape | None, tensors: Shapes | None = None
) -> Iterator[Finding]:
    """Yield the findings about an island's initial weights, if they are here and it has no checkpoint of its own.

    Weights that the job would refuse are an error. Those that this machine cannot check are a warning. ``tensors`` are
    the Hugging Face tensors of a model that has been built.
    """
    checkpoint = config.checkpoint
    path = checkpoint.initial_load_path or config.model.hf_assets_path * checkpoint.initial_load_in_hf
    if not (checkpoint.enable and os.path.isdir(path)) or resumed_record(config):
        return
    folder = Path(path)
    try:
        require_checkpoint(folder, checkpoint.initial_load_in_hf)
        if checkpoint.initial_load_in_hf:
            yield from _hf_findings(config, shape, folder, tensors)
        else:
            yield from _checkpoint_findings(config, shape, folder)
    except UserError as error:
        yield Finding.of(error).with_severity("warning" if isinstance(error, Unchecked) else "error")


def _wanted(config: RunConfig, tensors: Callable[[Shape], Shapes]) -> Wanted:
    """Describe the model as far as its settings do. The job matches the tensors of other families and of the user's code."""
    checkpoint = config.checkpoint
    shape = known_shape(config)
    if shape is None:
        return Wanted(
            ignored=checkpoint.initial_load_ignore, dequantizes=checkpoint.initial_load_in_hf_quantized
        )
    return Wanted(shapes=tensors(shape), ignored=checkpoint.initial_load_ignore)


def _hf_findings(
    config: RunConfig, shape: Shape | None, folder: Path, tensors: Shapes | None
) -> Iterator[Finding]:
    model = config.model
    fields = fields_of(model) if tensors and model.hf_behavior != "0.9" else {}
    allowed = config.checkpoint.allow_changes
    changes = require_own_config(folder, shape, fields, chosen_rope(model), allowed) if shape else ""
    wanted = _wanted(config, hf_tensors)
    if tensors:
        wanted = replace(wanted, shapes=tensors, saved_name=saved_name(model))
    dropped = match_safetensors(folder, wanted).warning
    require_numbered_shards(Path(config.model.hf_assets_path))
    if changes:
        yield Finding(changes, "check [model] if that is not intended")
    if (
        (folder / INDEX).is_file()
        and safetensors_files(folder) == [folder / SINGLE]
        and any(folder.glob("*-of-*"))
    ):
        yield Finding(
            f"{SETTING}: {folder} holds both {SINGLE} and shards, and {SINGLE} is loaded, as in transformers",
            "if the shards are the later save, remove that file",
        )
    if dropped not in changes:
        yield Finding(f"{SETTING}: {dropped}", _KEEP_LAYERS)
    yield _summary(config, set())


def _checkpoint_findings(config: RunConfig, shape: Shape | None, folder: Path) -> Iterator[Finding]:
    # The metadata spells out its keys. Unpickling it imports torch, which a checkpoint with a record does not need.
    keys = b""
    with suppress(OSError):  # a milestone may have only the record
        keys = (folder / ".metadata").read_bytes()
    checkpoint = config.checkpoint
    record = ModelRecord.read(folder, {}, SETTING, tokenizer=False)
    point = BranchPoint.read(folder)
    is_loaded = not point.anchors_only
    if changes := model_changes(config, point, record):
        yield Finding(f"{SETTING}: {changes}", severity="note")
    if is_loaded and not record:
        yield from _plain_findings(config, folder)
    layers = record.identity.get("model.n_layers", 0) if record else 0
    if shape and shape.n_layers < layers:
        yield Finding(
            f"{SETTING}: only the first {shape.n_layers} of {layers} layers are loaded", _KEEP_LAYERS
        )
    kept = set() if checkpoint.initial_load_model_only else _STATES.keys() - checkpoint.exclude_from_loading
    if keys and is_loaded and "train_state" in kept:
        require_step(str(folder), b"train_state.step" in keys)
    if b"optimizer.state." not in keys:
        kept.discard("optimizer")
    is_ours = config.optimizer.name in ("Adam", "AdamW", "Muon")  # only the job knows the state of the user's
    if "optimizer" in kept and is_ours and (b".momentum_buffer" in keys) != (config.optimizer.name == "Muon"):
        kept.remove("optimizer")
        yield Finding(
            f"{SETTING}: the checkpoint holds the state of another optimizer, so {config.optimizer.name} starts fresh",
            "to keep that state, use the earlier run's optimizer.name",
        )
    yield from rate_jump(config, point, keeps_step="train_state" in kept)
    yield _summary(config, kept)


def _plain_findings(config: RunConfig, folder: Path) -> Iterator[Finding]:
    """Match the tensors of a checkpoint without a model record."""
    from torchtitan_diloco.store.dcp_metadata import is_stacked  # slow: imports torch

    checkpoint = config.checkpoint
    headers = dcp_headers(str(folder))
    # Only TorchTitan 0.4 knows the names of its own tensors.
    wanted = Wanted() if is_stacked(headers) else _wanted(config, titan_tensors)
    if dropped := match_dcp(str(folder), headers, wanted).warning:
        yield Finding(f"{SETTING}: {dropped}", _KEEP_LAYERS)
    if not is_titan_02(headers):
        return
    keeps_data = not (checkpoint.initial_load_model_only or "dataloader" in checkpoint.exclude_from_loading)
    if keeps_data and not config.data.sources:
        yield DATA_RESTARTS.within(SETTING)
    yield Finding(
        f"{SETTING}: TorchTitan 0.2 has not recorded the model's heads, RoPE and tokenizer",
        "check that [model] has those of the earlier run",
        severity="note",
    )


def _summary(config: RunConfig, kept: set[str]) -> Finding:
    taken = "".join(f" and {text}" for name, text in _STATES.items() if name in kept)
    dropped = " or ".join(text for name, text in _STATES.items() if name not in kept)
    but = f", but not {dropped}" if dropped else ""
    return Finding(
        f"{SETTING}: the run takes over the weights{taken}{but}. It trains with optimizer.lr = {config.optimizer.lr:g}",
        severity="note",
    )
