"""Load the weights and Adam's state from a checkpoint of TorchTitan 0.2, with any sharding on either side."""

from collections.abc import Collection, Mapping
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torchtitan.components.checkpointer import MODEL, OPTIMIZER

from torchtitan_diloco.titan.checkpoint.fused_weights import QKV, empty_part, fuse_qkv, qkv_modules

_HYPERPARAMETERS = ("initial_lr", "betas", "eps", "weight_decay")
"""Loaded only so that the trainer reports those that the run changes."""


def load_02(
    folder: str,
    states: Mapping[str, Any],
    sources: Mapping[str, str],
    held: Collection[str],
    group: Any,
) -> None:
    """Load the model and the other ``states``. Call on all ranks. Raises CheckpointException.

    Args:
        sources: The stored name of each of the model's tensors.
        held: The checkpoint's flat keys.
    """
    weights = dict(states[MODEL].state_dict())
    request = {sources[name]: tensor for name, tensor in weights.items() if name in sources}
    request |= {name: state for name, state in states.items() if name not in (MODEL, OPTIMIZER)}
    adam = states[OPTIMIZER].state_dict() if OPTIMIZER in states else {}
    stored_keys: dict[str, str] = {}
    fused: dict[str, list[torch.Tensor]] = {}
    for key, value in adam.items():
        kind, _, rest = key.partition(".")
        parameter, _, entry = rest.rpartition(".")
        parts = _parts(parameter)
        keys = [f"{OPTIMIZER}.{kind}.{sources[part]}.{entry}" for part in parts]
        if kind == "state" and entry != "step" and len(parts) > 1:
            fused[key] = [empty_part(value, weights[part].shape) for part in parts]
            request |= zip(keys, fused[key], strict=True)
        elif kind == "state" or (entry in _HYPERPARAMETERS and keys[0] in held):
            stored_keys[key] = keys[0]
            request[keys[0]] = value
    dcp.load(request, checkpoint_id=folder, process_group=group)
    states[MODEL].load_state_dict(weights)
    for key, moments in fused.items():
        fuse_qkv(moments, _head_dim(states[MODEL].model), adam[key])
    if adam:
        states[OPTIMIZER].load_state_dict(adam | {key: request[old] for key, old in stored_keys.items()})


def _parts(parameter: str) -> list[str]:
    """Return the names that the model's state dict has for a parameter. Only the optimizer's state stays fused."""
    if ".wqkv." not in parameter:
        return [parameter]
    return [parameter.replace(".wqkv.", f".{part}.") for part in QKV]


def _head_dim(model_parts: Collection[Any]) -> int:
    return next(module.head_dim for _, module in qkv_modules(model_parts))
