"""Save and resume the inner optimizer: its state comes from the checkpoint, its hyperparameters from the configuration."""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from torchtitan_diloco.island.staging import local_shard

logger = logging.getLogger(__name__)


def keep_hyperparameters(optimizers: Iterable[Optimizer]) -> list[str]:
    """Stop ``load_state_dict`` from overwriting the current hyperparameters, and log those that differ.

    ``lr`` depends on the step: set it with ``move_schedule`` after loading.

    Returns:
        A list to which each load adds the differences, worded as in the log.
    """
    changes: list[str] = []
    for optimizer in optimizers:
        names = {*optimizer.defaults, "initial_lr"} - {"lr"}
        configured = [
            {name: deepcopy(value) for name, value in group.items() if name in names}
            for group in optimizer.param_groups
        ]
        optimizer.register_load_state_dict_pre_hook(partial(_override, configured, changes))
    return changes


def _override(
    configured: list[dict[str, Any]], changes: list[str], optimizer: Optimizer, state: dict[str, Any]
) -> dict[str, Any]:
    groups = []
    for saved, wanted in zip(state["param_groups"], configured, strict=True):
        for name, value in wanted.items():
            if saved.get(name, value) != value:
                setting = name.removeprefix("initial_")
                change = f"{setting} changes from {saved[name]} in the checkpoint to the configured {value}"
                logger.warning("optimizer: %s", change)
                if change not in changes:
                    changes.append(change)
        groups.append(saved | wanted)
    return state | {"param_groups": groups}


def keep_state_precision(optimizer: Optimizer) -> None:
    """Make each later ``load_state_dict`` keep the state's tensors that are more precise than their parameter.

    ``Optimizer.load_state_dict`` casts the state to the parameter's dtype. A float32 master copy of a bfloat16 parameter
    would then lose every small update for the rest of the run.
    """
    saved: dict[torch.Tensor, dict[str, Any]] = {}

    def remember(_: Optimizer, state_dict: dict[str, Any]) -> None:
        # PyTorch reports groups that do not match.
        for group, stored in zip(optimizer.param_groups, state_dict["param_groups"], strict=False):
            for parameter, name in zip(group["params"], stored["params"], strict=False):
                saved[parameter] = state_dict["state"].get(name, {})

    def restore(_: Optimizer) -> None:
        for parameter, tensors in saved.items():
            for name, tensor in tensors.items():
                loaded = optimizer.state[parameter].get(name)
                if _is_rounded(tensor, loaded):
                    optimizer.state[parameter][name] = tensor.to(loaded.device)
        saved.clear()

    optimizer.register_load_state_dict_pre_hook(remember)
    optimizer.register_load_state_dict_post_hook(restore)


def _is_rounded(saved: Any, loaded: Any) -> bool:
    if not (isinstance(saved, torch.Tensor) and isinstance(loaded, torch.Tensor)):
        return False
    return saved.is_floating_point() and saved.dtype.itemsize > loaded.dtype.itemsize


@contextmanager
def zero_moments_if_empty(optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Let a save allocate the missing state, and remove it again so that saving does not change the next step.

    An optimizer has no state after non-finite values, or before a joiner's first step. DCP needs the same keys in every
    checkpoint, so such an optimizer is stored with zero moments.
    """
    empty = [optimizer for optimizer in optimizers if not optimizer.state]
    for optimizer in empty:
        optimizer.zero_grad(set_to_none=True)  # TorchTitan allocates nothing while there are gradients
    try:
        yield
    finally:
        for optimizer in empty:
            optimizer.state.clear()


def has_trained(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether any moment on this rank is not zero."""
    states = (state for optimizer in optimizers for state in optimizer.state.values())
    moments = (value for state in states for name, value in state.items() if name != "step")
    return any(not torch.is_tensor(moment) or bool(local_shard(moment).any()) for moment in moments)
