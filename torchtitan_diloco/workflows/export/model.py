"""Build TorchTitan's state dict from the model, one block at a time."""

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island import frozen
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.outer.fragments import TensorSpec, fingerprint
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.commit_marker import broken
from torchtitan_diloco.store.dcp_metadata import RepeatedReader
from torchtitan_diloco.titan.api import ComplexRoPE, CosSinRoPE
from torchtitan_diloco.titan.checkpoint.warm_start import unknown_to_hf
from torchtitan_diloco.titan.model.build import build_model
from torchtitan_diloco.titan.optimizers import group_numbers
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import V04
from torchtitan_diloco.workflows.export.checkpoints import Anchors, Checkpoint

Part = dict[str, torch.Tensor]
"""Some entries of a state dict."""


class BlankModel:
    """A model on the meta device that materializes one block at a time."""

    def __init__(self, config: RunConfig) -> None:
        """Build the model. Raises UserError if it is unknown."""
        self._semi_sync = config.semi_sync
        self.spec, self.architecture, self._model = build_model(config)
        if V04:
            from torchtitan_diloco.titan.v04.stored_state import StoredFormat

            self._format = StoredFormat([self._model])
        self._has_integers = not all(
            t.is_floating_point() for t in self._model.state_dict().values() if torch.is_tensor(t)
        )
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
        """Yield (prefix, module) for each layer, each other top-level module, and the tensors outside of those."""
        yield from _own_tensors("", self._model)
        for name, child in _children(self._model):
            if isinstance(child, nn.ModuleDict | nn.ModuleList):
                yield from _own_tensors(f"{name}.", child)
                yield from ((f"{name}.{key}.", block) for key, block in _children(child))
            else:
                yield f"{name}.", child

    def module_classes(self) -> set[type]:
        return {type(module) for module in self._model.modules()}

    def differing_parts(self, other: "BlankModel") -> list[str]:
        """Name the tensors, norms and rotary embeddings that only one of two models has in that place."""
        mine, theirs = ({*one.blank, *_norms_and_ropes(one._model)} for one in (self, other))
        return sorted(mine ^ theirs)

    def global_parameters(self, checkpoint: Checkpoint) -> Iterator[Part]:
        """Verify a checkpoint and return its global parameters, block by block. Raises UserError."""
        covered = {name for prefix, block in self._blocks() for name in block.state_dict(prefix=prefix)}
        extra = {name for name, value in self.blank.items() if not torch.is_tensor(value)}
        if names := sorted(extra | (covered ^ self.blank.keys())):
            raise UserError(
                f"RUN: {first_names(names, 3)} cannot be read, because get_extra_state or a state-dict hook of the model "
                "in job.base makes it; load the island's checkpoint with TorchTitan instead"
            )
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
        reader = RepeatedReader(str(checkpoint.folder), "RUN")
        for prefix, block in self._blocks():
            part = {n: torch.empty_like(self.blank[n], device="cpu") for n in block.state_dict(prefix=prefix)}
            stored = self.stored(part)
            dcp.load(stored, storage_reader=reader, no_dist=True)
            yield self._format.restore(stored, part) if V04 else stored

    def adapter(self) -> Any:
        """Return a fresh instance of TorchTitan's Hugging Face state dict adapter."""
        return self.spec.state_dict_adapter(self.architecture, None)

    def buffers(self) -> Part:
        """Return the entries of ``blank`` that are buffers."""
        names = {name for name, _ in self._model.named_buffers(remove_duplicate=False)}
        return {name: tensor for name, tensor in self.blank.items() if name in names}

    def without_hf_name(self) -> tuple[list[str], list[str]]:
        """Parameters, and buffers, that the adapter leaves out."""
        buffers = self.buffers()
        lost = unknown_to_hf(self.adapter(), self.blank)
        parameters = self.stored({name: self.blank[name] for name in lost if name not in buffers})
        return [*parameters], [*self.stored({name: self.blank[name] for name in lost if name in buffers})]


def _norms_and_ropes(model: nn.Module) -> Iterator[str]:
    """Yield the path and the kind of each. They may have no tensor in the state dict."""
    for path, module in model.named_modules(remove_duplicate=False):
        for kind in (nn.RMSNorm, nn.LayerNorm, ComplexRoPE, CosSinRoPE):
            if isinstance(module, kind):
                yield f"{path} ({kind.__name__})"


def _children(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Unlike ``named_children``, yield a shared module under each of its names, as the state dict does."""
    return ((name, child) for name, child in module._modules.items() if child is not None)


def _own_tensors(prefix: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield a block with the parameters and buffers of ``module`` itself, if the state dict has any."""
    block = nn.Module()
    block._parameters = module._parameters
    block._buffers = module._buffers
    block._non_persistent_buffers_set = module._non_persistent_buffers_set
    if block.state_dict():
        yield prefix, block
