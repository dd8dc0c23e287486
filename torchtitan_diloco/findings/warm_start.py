"""Say what a run keeps of its initial weights, and what it drops, before a job waits in a queue."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.checkpoint.branch_point import SETTING
from torchtitan_diloco.checkpoint.model_record import RECORD_FILE, ModelRecord, resumed_record
from torchtitan_diloco.config.hf_config import chosen_rope, require_same_architecture
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.errors import Finding, UserError

_STATES = {"optimizer": "the optimizer's state", "train_state": "the step"}
"""What a checkpoint can give besides the weights. ``data.reading.branches`` reports on the data position."""
_LAYER = re.compile(rb"(?<!_)layers\.(\d+)\.")


def warm_start_findings(config: RunConfig, shape: Shape | None) -> Iterator[Finding]:
    """Yield the findings about an island's initial weights, if they are here and it has no checkpoint of its own."""
    checkpoint = config.checkpoint
    path = checkpoint.initial_load_path or config.model.hf_assets_path * checkpoint.initial_load_in_hf
    if not (checkpoint.enable and os.path.isdir(path)) or resumed_record(config):
        return
    folder = Path(path)
    try:
        if checkpoint.initial_load_in_hf:
            chosen = chosen_rope(config.model)
            if shape and (warning := require_same_architecture(shape, folder, chosen)):
                yield Finding(warning, "check [model] if that is not intended")
            yield _summary(config, set())
        elif os.path.exists(folder / ".metadata") or os.path.exists(folder / RECORD_FILE):
            yield from _checkpoint_findings(config, shape, folder)
    except UserError as error:  # the job's own TorchTitan has the last word
        yield Finding.of(error).with_severity("warning")


def _checkpoint_findings(config: RunConfig, shape: Shape | None, folder: Path) -> Iterator[Finding]:
    # The metadata spells out its keys. Unpickling it would import torch, which takes seconds.
    keys = b""
    with suppress(OSError):  # a milestone has only the record
        keys = (folder / ".metadata").read_bytes()
    record = ModelRecord.read(folder, {}, SETTING, tokenizer=False) or ModelRecord({})
    layers = record.identity.get("model.n_layers") or 1 + max(map(int, _LAYER.findall(keys)), default=0)
    if shape and shape.n_layers < layers:
        yield Finding(
            f"{SETTING}: only the first {shape.n_layers} of {layers} layers are loaded",
            f"set model.n_layers = {layers} to keep all of them",
        )
    checkpoint = config.checkpoint
    kept = set() if checkpoint.initial_load_model_only else _STATES.keys() - checkpoint.exclude_from_loading
    if b"optimizer.state." not in keys:
        kept.discard("optimizer")
    if "optimizer" in kept and (b".momentum_buffer" in keys) != (config.optimizer.name == "Muon"):
        kept.remove("optimizer")
        yield Finding(
            f"{SETTING}: the checkpoint holds the state of another optimizer, so {config.optimizer.name} starts fresh",
            "to keep that state, use the earlier run's optimizer.name",
        )
    yield _summary(config, kept)


def _summary(config: RunConfig, kept: set[str]) -> Finding:
    taken = "".join(f" and {text}" for name, text in _STATES.items() if name in kept)
    dropped = " or ".join(text for name, text in _STATES.items() if name not in kept)
    but = f", but not {dropped}" if dropped else ""
    return Finding(
        f"{SETTING}: the run takes over the weights{taken}{but}. It trains with optimizer.lr = {config.optimizer.lr:g}",
        severity="note",
    )
