"""Call the user's config function, and refuse by name what an island cannot keep."""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import fields, make_dataclass, replace
from typing import Any

from torchtitan.config import Configurable
from torchtitan.config.override import apply_overrides
from torchtitan.trainer import Trainer

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.own_code.classes import class_of, replaces, used_attributes
from torchtitan_diloco.util.logs import without_message
from torchtitan_diloco.util.versions import TITAN_03

_WRAPPED = ("checkpoint", "checkpointer", "metrics", "validator", "tokenizer", "dataloader")
"""The components whose classes decide what an island adds to them."""
_HOOKS = {
    "train": (
        "batch_generator" if TITAN_03 else "microbatch_generator",
        "should_continue_training",
        "train_step",
    ),
    "train_step": ("forward_backward_step" if TITAN_03 else "forward_backward",),
}
"""The methods through which an island joins, stops, syncs and guards its steps, by the trainer's method that calls them."""


def call_function(name: str, function: Callable[[], Any]) -> Any:
    """Return the function's config. Raises UserError if it is none that an island can train.

    Overrides of the components that an island wraps are applied here, because they would otherwise replace the wrappers.
    """
    # TorchTitan 0.3 warns of its own default.
    with without_message("initial_load_model_only=True has no effect"):
        config = function()
        _require_trainer(name, config)
        applied = [entry for entry in config.override.imports if _matches(config, entry)]
        override_parts(config, _WRAPPED, applied)
    config.override = replace(
        config.override, imports=[entry for entry in config.override.imports if entry not in applied]
    )
    return config


def override_parts(config: Any, names: Collection[str], entries: list[Any] | None = None) -> bool:
    """Apply ``entries``, or all overrides, to these fields of a trainer's config. Return whether any matched."""
    values = {field.name: getattr(config, field.name) for field in fields(config) if field.name in names}
    part = make_dataclass("Parts", values, bases=(Configurable.Config,))(**values)
    overrides = config.override if entries is None else replace(config.override, imports=entries)
    level = logging.root.manager.disable
    logging.disable(logging.WARNING)  # TorchTitan warns if the entries are meant for other fields
    try:
        matched = apply_overrides(overrides, part)
    finally:
        logging.disable(level)
    for name in values:
        setattr(config, name, getattr(part, name))
    return bool(matched)


def _matches(config: Any, entry: Any) -> bool:
    """Return whether an override replaces a component that an island wraps."""
    trial = copy(config)
    for name in {field.name for field in fields(config)}.intersection(_WRAPPED):
        setattr(trial, name, deepcopy(getattr(config, name)))
    # A login node or the hub's host may lack the kernels that an override imports. The trainer reports that itself.
    with suppress(ImportError):
        return override_parts(trial, _WRAPPED, [entry])
    return False


def _require_trainer(name: str, config: Any) -> None:
    if not isinstance(config, Trainer.Config):
        raise UserError(f'"{name}" must return a Trainer.Config, not {type(config).__qualname__}')
    if hasattr(config, "_origin"):
        raise UserError(f'"{name}" returns the result of with_diloco; name the function that you pass to it')
    trainer = class_of(config)
    if hasattr(config, "fault_tolerance"):
        raise UserError(
            f'"{name}" configures {trainer.__qualname__}, which syncs through TorchFT by itself; return a '
            "Trainer.Config, and move its fault_tolerance settings to the run's file"
        )
    for method, hooks in _HOOKS.items():
        if replaces(trainer, method) and (unused := [h for h in hooks if h not in used_attributes(trainer)]):
            raise UserError(
                f'"{name}" has a trainer whose {trainer.__qualname__}.{method} never calls {", ".join(unused)}, '
                f"which an island needs; call that, or super().{method}()"
            )
