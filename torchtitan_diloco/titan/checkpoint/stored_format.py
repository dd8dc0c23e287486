"""TorchTitan's checkpoint manager, with the keys of TorchTitan 0.3, so that a checkpoint opens on every version."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.tensor import DTensor, Replicate, Shard
from torchtitan.components import checkpointer
from torchtitan.components.checkpointer import MODEL, OPTIMIZER

from torchtitan_diloco.island.tensors import CanonicalTensor, canonical_layout
from torchtitan_diloco.store.dcp_metadata import has_stacked_projections
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.checkpoint.fused_weights import qkv_modules

State = dict[str, Any]


class StoredFormat:
    """Converts the state dicts of one model and its optimizers to and from the keys that TorchTitan 0.3 saves.

    Its methods are collective if the tensors are sharded.
    """

    def __init__(self, model_parts: Sequence[nn.Module]) -> None:
        self._tensors: dict[str, list[CanonicalTensor]] = defaultdict(list)
        for tensor in canonical_layout(model_parts):
            self._tensors[tensor.source_name].append(tensor)
        # The rows of each projection for one key/value head. The optimizer's state stays fused.
        self._qkv = {
            f"{name}.wqkv.{kind}": {
                f"{name}.{projection}.{kind}": heads * module.head_dim
                for projection, heads in (("wq", module.heads_per_kv), ("wk", 1), ("wv", 1))
            }
            for name, module in qkv_modules(model_parts)
            for kind in ("weight", "bias")
        }

    @torch.no_grad()
    def store(self, native: State) -> State:
        """Return the stored form of a state dict, or of a part of one."""
        stored: State = {}
        for key, value in native.items():
            if rows := self._qkv.get(key):
                parts = _whole(value).unflatten(0, (-1, sum(rows.values()))).split(list(rows.values()), 1)
                stored |= {
                    name: _sharded(part.flatten(0, 1).contiguous())
                    for name, part in zip(rows, parts, strict=True)
                }
                continue
            for name, tensor in self._entries(key, value).items():
                stored[name] = tensor.of(value) if tensor else value
        # 0.3 requires this option of Adam, which later versions do not save.
        return stored | {
            key.removesuffix("amsgrad") + "capturable": False for key in stored if key.endswith(".amsgrad")
        }

    @torch.no_grad()
    def restore(self, stored: State, native: State) -> State:
        """Return ``native`` with the values of ``stored``. Overwrites its fused tensors in place."""
        restored = dict(native)
        for key, value in native.items():
            if rows := self._qkv.get(key):
                parts = [_whole(stored[name]).unflatten(0, (-1, count)) for name, count in rows.items()]
                fused: Any = torch.cat(parts, 1).flatten(0, 1)
                value.copy_(
                    fused.redistribute(placements=value.placements) if isinstance(value, DTensor) else fused
                )
                continue
            for name, tensor in self._entries(key, value).items():
                if tensor:
                    tensor.write(value, stored[name])
                else:
                    restored[key] = stored[name]
        return restored

    def _entries(self, key: str, value: Any) -> dict[str, CanonicalTensor | None]:
        """Return the stored keys of an entry, each with its part of ``value``, or None for all of it."""
        of_optimizer = key.startswith(("state.", "param_groups."))
        name = key.partition(".")[2].rpartition(".")[0] if of_optimizer else key
        shape = getattr(value, "shape", None)
        entries = {}
        for tensor in self._tensors.get(name, ()):
            is_part = tensor.stacked is not None and shape == tensor.source.shape
            entries[key.replace(name, tensor.name)] = tensor if is_part else None
        return entries or {key: None}


def _whole(tensor: torch.Tensor) -> torch.Tensor:
    if isinstance(tensor, DTensor):
        return tensor.redistribute(placements=[Replicate()] * tensor.device_mesh.ndim)
    return tensor


def _sharded(tensor: torch.Tensor) -> torch.Tensor:
    """Shard a replicated matrix again, so that only one layer is unsharded at a time."""
    if isinstance(tensor, DTensor) and tensor.ndim == 2:
        return tensor.redistribute(placements=[Shard(1)] * tensor.device_mesh.ndim)
    return tensor


class StoredState(Stateful):
    """Presents the model or the optimizers to DCP in the stored format."""

    def __init__(self, native: Any, form: StoredFormat) -> None:
        self.native = native
        self._format = form

    def __getattr__(self, name: str) -> Any:
        return getattr(self.native, name)

    def state_dict(self) -> State:
        return self._format.store(self.native.state_dict())

    def load_state_dict(self, state_dict: State) -> None:
        self.native.load_state_dict(self._format.restore(state_dict, self.native.state_dict()))


class CheckpointManager(checkpointer.CheckpointManager):
    """Can be disabled. Also loads the checkpoints of plain TorchTitan."""

    @dataclass(kw_only=True, slots=True)
    class Config(checkpointer.CheckpointManager.Config):
        enable: bool = False

        def __post_init__(self) -> None:
            # TorchTitan refuses a new optimizer under a loaded schedule, whose rate `apply_schedule` restores.
            excluded: list[str] = self.exclude_from_loading
            assign(self, "exclude_from_loading", [name for name in excluded if name != OPTIMIZER])
            checkpointer.CheckpointManager.Config.__post_init__(self)
            assign(self, "exclude_from_loading", excluded)

    states: dict[str, Any]

    def __init__(self, config: Config, **arguments: Any) -> None:
        self.enable = config.enable
        if self.enable:
            super().__init__(config, **arguments)
            form = StoredFormat(arguments["model_parts"])
            self.states |= {name: StoredState(self.states[name], form) for name in (MODEL, OPTIMIZER)}

    def save(self, curr_step: int, last_step: bool = False) -> bool:
        return self.enable and super().save(curr_step, last_step)

    @torch.no_grad()
    def load(self, step: int = -1) -> bool:
        return self.enable and self._load(step)

    def maybe_wait_for_staging(self) -> None:
        if self.enable:
            super().maybe_wait_for_staging()

    def close(self) -> None:
        if self.enable:
            super().close()

    def _load(self, step: int = -1) -> bool:
        return super().load(step)

    def _load_checkpoint(
        self, states: dict[str, Any], checkpoint_id: str, *, from_hf: bool, from_quantized: bool
    ) -> None:
        with self._native_keys(from_hf or has_stacked_projections(checkpoint_id)):
            others = {name: self.states[name] for name in states if name != MODEL}
            weights = self.states[MODEL].state_dict() if from_hf else {}
            self.dcp_load(others | weights, checkpoint_id, from_hf=from_hf, from_quantized=from_quantized)

    def dcp_load(
        self, state_dict: dict[str, Any], checkpoint_id: str, from_hf: bool, from_quantized: bool
    ) -> None:
        """Load the model and the other states that ``state_dict`` names."""
        states = {name: state for name, state in self.states.items() if name == MODEL or name in state_dict}
        super()._load_checkpoint(states, checkpoint_id, from_hf=from_hf, from_quantized=from_quantized)

    def _create_last_step_id(self, step: int) -> str:
        """Keep the final model among the checkpoints, where commands look for it. TorchTitan would put it in ``exports``."""
        return self._create_checkpoint_id(step)

    def _save_last_step(self, curr_step: int) -> None:
        with self._native_keys(self.last_save_in_hf):
            super()._save_last_step(curr_step)

    @contextmanager
    def _native_keys(self, wanted: bool) -> Iterator[None]:
        """Use TorchTitan's own keys, which its checkpoints and its Hugging Face adapters have."""
        stored = {name: self.states[name] for name in (MODEL, OPTIMIZER) if wanted}
        self.states |= {name: state.native for name, state in stored.items()}
        try:
            yield
        finally:
            self.states |= stored
