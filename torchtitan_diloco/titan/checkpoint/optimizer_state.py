"""On resume, the optimizer's state comes from the checkpoint and its hyperparameters from the configuration."""

import logging
from collections.abc import Iterable
from copy import deepcopy
from functools import partial
from typing import Any

from torch.optim import Optimizer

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
