"""Resume an optimizer's state in the precision that it was saved in.

``Optimizer.load_state_dict`` casts the state to the parameter's dtype. A float32 master copy of a bfloat16 parameter would
then lose every small update for the rest of the run.
"""

from typing import Any

import torch
from torch.optim import Optimizer


def keep_state_precision(optimizer: Optimizer) -> None:
    """Make each later ``load_state_dict`` keep the state's tensors that are more precise than their parameter."""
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
