"""Give the tiny model of ``selftest`` the settings that decide which code a run takes."""

import re
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

import tomli_w

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.cuda_graphs import graphs_off_note
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, known_shape, tensor_shapes
from torchtitan_diloco.workflows.run.selftest.trial import CONFIG

SETTINGS = "settings.toml"
"""The file in the output folder that the trials run."""
MUON_LR = 0.02
"""At the tiny run's own rate, Muon would learn too little for the checks."""
MOST_RANKS = 2
"""The ranks of a trial's island, if there are enough GPUs."""
TIED = "model.tie_embeddings"

_OF_THE_UPDATE = ("optimizer.", "loss.z_loss", "training.dtype", "training.max_norm")
_OF_THE_KERNELS = (
    "activation_checkpoint.mode",
    "compile.",
    "model.converters",
    "optimizer.implementation",
    "quantize.linear.",
    "training.disable_cuda_graphs",
    "training.enable_cpu_offload",
    "training.mixed_precision_",
)
"""Prefixes of the keys that apply. The reference run on the CPU leaves out those of the kernels."""


def applies(key: str) -> bool:
    """Return whether ``selftest`` takes this key from the user. A large model's rate would be too low for its few steps."""
    return key.startswith((*_OF_THE_UPDATE, *_OF_THE_KERNELS)) and key != "optimizer.lr"


def own_settings(run: RunConfig, written: Collection[str], per_pass: int = 0) -> dict[str, Any]:
    """Return the run's values of the keys that apply, unless the tiny run has them anyway.

    ``per_pass`` is the island's batch without gradient accumulation, by default that of one rank.
    """
    tiny = load_config(CONFIG).config
    values = {key: get(run, key) for key in keys() if applies(key)}
    values["training.disable_cuda_graphs"] |= bool(graphs_off_note(run))
    values["model.converters"] = [name for name in run.model.converters if ".linear." in name]  # no experts
    values |= _branches(run, per_pass or run.training.local_batch_size)
    values["optimizer.param_groups"] = _matching_groups(run, tiny, is_tied=TIED in values)
    if run.optimizer.name == "Muon":
        values["optimizer.lr"] = MUON_LR
    explicit = {"training.mixed_precision_param"} & {
        *written
    }  # a CPU ignores this default, unless it is written
    return {key: value for key, value in values.items() if key in explicit or value != get(tiny, key)}


def for_reference(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that define the update, without those that choose how a device computes it."""
    return {key: value for key, value in settings.items() if not key.startswith(_OF_THE_KERNELS)}


def tiny_run(settings: Mapping[str, Any]) -> str:
    """Return the TOML file of the tiny run with these dotted settings."""
    document = tomllib.loads(CONFIG.read_text(encoding="utf-8"))
    for key, value in settings.items():
        *parents, name = key.split(".")
        table = document
        for parent in parents:
            table = table.setdefault(parent, {})
        table[name] = value
    return tomli_w.dumps(document)


def _branches(run: RunConfig, per_pass: int) -> dict[str, Any]:
    """Return the smallest batch and model that take the run's branches of TorchTitan.

    With several sequences, FlexAttention compiles another mask function. With several passes, gradients accumulate.
    Tied embeddings share one FSDP unit.
    """
    training = run.training
    local = min(training.local_batch_size, 2)
    values: dict[str, Any] = {"training.local_batch_size": local}
    if training.global_batch_size > per_pass:
        values["training.global_batch_size"] = 2 * MOST_RANKS * local
    shape = approximate_shape(run)
    if shape and shape.tie_embeddings:
        values[TIED] = True
    return values


def _matching_groups(run: RunConfig, tiny: RunConfig, *, is_tied: bool) -> list[dict[str, Any]]:
    """Return the parameter groups that select something in the tiny model, since any other one is an error."""
    shape = known_shape(tiny)
    assert shape is not None
    names = {name for name, _ in tensor_shapes(replace(shape, tie_embeddings=is_tied))}
    groups = []
    for group in run.optimizer.param_groups:
        if selected := {name for name in names if re.search(group.pattern, name)}:
            names -= selected
            groups.append({key: value for key, value in asdict(group).items() if value is not None})
    return groups
