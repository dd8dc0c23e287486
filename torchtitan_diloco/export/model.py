"""Build TorchTitan's state dict from the model, one block at a time."""

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from torchtitan_diloco.checkpoint.commit_marker import broken
from torchtitan_diloco.checkpoint.dcp_metadata import stored_keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.export.checkpoints import Anchors, Checkpoint
from torchtitan_diloco.island import frozen
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.outer.fragments import TensorSpec, fingerprint
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.titan.model import run_model
from torchtitan_diloco.titan.param_groups import group_numbers
from torchtitan_diloco.titan.tensors import canonical_layout
from torchtitan_diloco.titan.version import V04
from torchtitan_diloco.titan.warm_start import unknown_to_hf

Part = dict[str, torch.Tensor]
"""Some entries of a state dict."""


class BlankModel:
    """A model on the meta device that materializes one block at a time."""

    def __init__(self, config: RunConfig) -> None:
        """Build the model. Raises UserError if it is unknown."""
        config = deepcopy(config)
        config.model.converters = []  # converters need specific hardware and do not affect names
        self._semi_sync = config.semi_sync
        self.spec = run_model(config)
        with torch.device("meta"):
            self._model: nn.Module = self.spec.model.build()
        if V04:
            from torchtitan_diloco.titan.v04.stored_state import StoredFormat

            self._format = StoredFormat([self._model])
        self._has_integers = not all(t.is_floating_point() for t in self._model.state_dict().values())
        self.frozen = frozen.freeze([self._model], config.model.freeze)
        parameters = list(canonical_tensors([self._model]))
        self.specs = [TensorSpec(name, tuple(tensor.shape), tensor.dtype) for name, tensor in parameters]
        """The parameters by their canonical names."""
        self.blank: Part = self._model.state_dict()
        """TorchTitan's state dict, on the meta device."""
        names = {(id(t.source), t.half): t.name for t in canonical_layout([self._model])}
        # Tied parameters are one, under the name that comes first.
        self._names = {
            p: [names[id(t.source), t.half] for t in canonical_layout([b])] for p, b in self._blocks()
        }

    def parameter_names(self) -> list[str]:
        """Return the names that the patterns of parameter groups are searched in."""
        return list(group_numbers((), [self._model]))

    def stored(self, part: Part) -> Part:
        """Return entries of the state dict under the keys of our checkpoints, which are TorchTitan 0.3's."""
        return self._format.store(part) if V04 else part

    def _blocks(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield (prefix, module) for each layer and each other top-level module."""
        for name, child in self._model.named_children():
            if isinstance(child, nn.ModuleDict | nn.ModuleList):
                yield from ((f"{name}.{key}.", block) for key, block in child.named_children())
            else:
                yield f"{name}.", child

    def global_parameters(self, checkpoint: Checkpoint) -> Iterator[Part]:
        """Verify a checkpoint and return its global parameters, block by block. Raises UserError."""
        omitted = self.frozen if frozen.MARK in checkpoint.outer else set()
        partial = omitted or self._has_integers  # anchors hold floating-point tensors only
        whole = checkpoint.with_model() if partial else checkpoint
        if (partial or not checkpoint.anchors) and (damage := broken(whole.folder, whole.files, whole.files)):
            raise UserError(f"RUN: {whole.folder} is damaged ({damage}); give another --step or --island")
        if checkpoint.anchors:
            specs = [spec for spec in self.specs if spec.name not in omitted]
            for whole_tensors in (False, True):  # the outer optimizer decides, and its plug-in may be missing
                fragments = partition(self._semi_sync, specs, whole_tensors)
                if checkpoint.outer["own"]["layout"] == fingerprint(fragments):
                    break
            else:
                raise UserError(
                    f"RUN: {checkpoint.folder} was written with another [model], or other [semi_sync] fragments, "
                    "than the configuration specifies; give the file that the run was started with (--config)"
                )
            return self.filled(Anchors(checkpoint, fragments), self.loaded(whole) if partial else None)
        return self.loaded(checkpoint)

    @torch.no_grad()
    def filled(self, anchors: Anchors, saved: Iterator[Part] | None = None) -> Iterator[Part]:
        """Yield the global parameters in float32, block by block. TorchTitan's hooks split fused tensors.

        ``saved``, a result of `loaded`, supplies the tensors that the anchors omit.
        """
        for prefix, block in self._blocks():
            block.to_empty(device="cpu")
            if saved:
                block.load_state_dict({name.removeprefix(prefix): t for name, t in next(saved).items()})
            for name, tensor in zip(self._names[prefix], canonical_layout([block]), strict=True):
                if saved and name not in anchors:
                    continue
                values = tensor.of(tensor.source).contiguous()
                anchors.read_into(name, values)
                tensor.write(tensor.source, values)
            yield block.state_dict(prefix=prefix)
            block.to("meta")

    def loaded(self, checkpoint: Checkpoint) -> Iterator[Part]:
        """Yield the island's saved parameters block by block, for checkpoints without anchors."""
        stored_keys(str(checkpoint.folder), "RUN")
        for prefix, _ in self._blocks():
            part = {
                n: torch.empty_like(t, device="cpu") for n, t in self.blank.items() if n.startswith(prefix)
            }
            stored = self.stored(part)
            dcp.load(stored, checkpoint_id=str(checkpoint.folder), no_dist=True)
            yield self._format.restore(stored, part) if V04 else stored

    def adapter(self) -> Any:
        """Return a fresh instance of TorchTitan's Hugging Face state dict adapter."""
        if self.spec.state_dict_adapter is None:
            raise UserError(
                "--format: this model has no state_dict_adapter; give --format safetensors, or dcp"
            )
        return self.spec.state_dict_adapter(self.spec.model, None)

    def fits_hf(self) -> bool:
        """Return whether Hugging Face's format has a name for every tensor of the model."""
        return self.spec.state_dict_adapter is not None and not any(self.without_hf_name())

    def without_hf_name(self) -> tuple[list[str], list[str]]:
        """Parameters, and buffers, that the adapter leaves out."""
        buffers = {name for name, _ in self._model.named_buffers()}
        lost = unknown_to_hf(self.adapter(), self.blank)
        parameters = self.stored({name: self.blank[name] for name in lost if name not in buffers})
        return [*parameters], [*self.stored({name: self.blank[name] for name in lost if name in buffers})]
