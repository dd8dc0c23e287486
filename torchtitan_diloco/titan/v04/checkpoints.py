"""TorchTitan 0.4's checkpoint manager with the hooks and the stored keys of 0.3's."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torchtitan.components import checkpointer
from torchtitan.components.checkpointer import MODEL, OPTIMIZER

from torchtitan_diloco.store.dcp_metadata import has_stacked_projections
from torchtitan_diloco.titan.v04.stored_state import StoredFormat, StoredState


class CheckpointManager(checkpointer.CheckpointManager):
    """Can be disabled. Also loads plain TorchTitan 0.4 checkpoints."""

    @dataclass(kw_only=True, slots=True)
    class Config(checkpointer.CheckpointManager.Config):
        enable: bool = False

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
        """Keep the final model among the checkpoints, where commands look for it. 0.5 would put it in ``exports``."""
        return self._create_checkpoint_id(step)

    def _save_last_step(self, curr_step: int) -> None:
        with self._native_keys(self.last_save_in_hf):
            super()._save_last_step(curr_step)

    @contextmanager
    def _native_keys(self, wanted: bool) -> Iterator[None]:
        """Use 0.4's own keys, which its checkpoints and its Hugging Face adapters have."""
        stored = {name: self.states[name] for name in (MODEL, OPTIMIZER) if wanted}
        self.states |= {name: state.native for name, state in stored.items()}
        try:
            yield
        finally:
            self.states |= stored
