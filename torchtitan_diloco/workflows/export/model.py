"""Rebuild the model of a checkpoint, and fill TorchTitan's state dict one block at a time."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.resolved import describe_changes
from torchtitan_diloco.config.schema.catalog import own_tokenizer
from torchtitan_diloco.config.schema.diloco import DataConfig
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.shape import SHAPE_KEYS, Shape
from torchtitan_diloco.config.stored_defaults import trained_config
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.data.reading.branches import longest_sequence
from torchtitan_diloco.data.reading.framing import trains_with_bos
from torchtitan_diloco.data.tokens.listing import only_token_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.frozen import WITHOUT_FROZEN, freeze
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.outer.fragments import TensorSpec, fingerprint
from torchtitan_diloco.outer.merge.registry import BUFFERS
from torchtitan_diloco.outer.spec import Identity, identity_differences, identity_in
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.commit_marker import broken
from torchtitan_diloco.store.dcp_metadata import RepeatedReader
from torchtitan_diloco.store.model_record import BOS, LONGEST_SEQUENCE, ModelRecord
from torchtitan_diloco.titan.api import ComplexRoPE, CosSinRoPE, Module
from torchtitan_diloco.titan.checkpoint.warm_start import unknown_to_hf
from torchtitan_diloco.titan.model.identity import architecture, tokenizer_identity
from torchtitan_diloco.titan.model.scoring import build_model
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.titan.optimizers import group_numbers
from torchtitan_diloco.titan.own_code.classes import overridden, own_classes
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.export.checkpoints import Anchors, Checkpoint
from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers, write_assets

Part = dict[str, torch.Tensor]
"""Some entries of a state dict."""

_INITIALIZER = re.compile(r"_?init_\w+|reset_parameters")
"""Methods of a module that affect only its initial weights."""


class BlankModel:
    """A model on the meta device that materializes one block at a time."""

    def __init__(self, config: RunConfig) -> None:
        """Build the model. Raises UserError if it is unknown."""
        self._semi_sync = config.semi_sync
        self.spec, self.architecture, self._model = build_model(config)
        if not TITAN_03:
            from torchtitan_diloco.titan.checkpoint.stored_format import StoredFormat

            self._format = StoredFormat([self._model])
        self._has_integers = not all(
            t.is_floating_point() for t in self._model.state_dict().values() if torch.is_tensor(t)
        )
        self.frozen = freeze([self._model], config.model.freeze)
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
        return part if TITAN_03 else self._format.store(part)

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
        omitted = self.frozen if WITHOUT_FROZEN in checkpoint.outer else set()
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
            yield stored if TITAN_03 else self._format.restore(stored, part)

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


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """The model and the tokenizer of a checkpoint. They come from its record, not from today's files.

    Attributes:
        record: None for earlier releases, whose model comes from the given configuration.
        identity: Empty if it is unknown. The milestones of an earlier hub can have one without a record.
        longest: The longest sequence that the weights have seen, in tokens; None if that is unknown.
    """

    config: RunConfig
    model: BlankModel
    record: ModelRecord | None
    identity: Identity
    longest: int | None

    @classmethod
    def of(cls, checkpoint: Checkpoint, given: RunConfig) -> "TrainedModel":
        """Build the model. Raises UserError if that differs from the trained one, as after a change of its code."""
        record = checkpoint.record()
        hub = checkpoint.milestone and checkpoint.milestone.hub
        identity = record.identity if record else identity_in(hub["spec"]["settings"]) if hub else {}
        config = trained_config(record, checkpoint.folder, given) if record else given
        model = BlankModel(config)
        if identity and (
            names := identity_differences(identity, now := architecture(model.spec) | tokenizer_of(config))
        ):
            remedy = (
                f'restore the code of the model (job.base = "{config.job.base}") and the TorchTitan version that trained it'
                if record and record.settings
                else "give the settings and the tokenizer that the run was trained with (--config)"
            )
            raise UserError(
                f"RUN: {checkpoint.folder} holds another model: {describe_changes(names, identity, now)}; {remedy}"
            )
        return cls(config, model, record, identity, record.settings.get(LONGEST_SEQUENCE) if record else None)

    @classmethod
    def planned(cls, config: RunConfig, model: BlankModel) -> "TrainedModel":
        """Return the model that a run will have trained."""
        return cls(config, model, None, {}, longest_sequence(config))

    @property
    def has_sources(self) -> bool:
        """Whether the model was trained on [[data.sources]], whose ids do not come from the tokenizer class of job.base."""
        settings = self.record.settings if self.record else {}
        return bool(settings["data"]["sources"] if settings else self.config.data.sources)

    def declared_shape(self) -> Shape:
        """Return the shape for a config.json. A model from scratch has the context length that it was trained on.

        Evaluation and serving tools fill the declared length, and that of a flavor may be 64 times as long.
        """
        shape = shape_of(self.model.spec.model)
        if self._own_computation():  # only the user's own config.json can describe it
            shape = replace(shape, name="")
        return replace(shape, max_seq_len=self._trained_length or shape.max_seq_len)

    @property
    def _trained_length(self) -> int | None:
        is_chosen = self.config.model.max_seq_len and not self.config.model.hf_config
        return None if is_chosen else self.longest

    def adds_bos(self) -> bool | None:
        """Return whether the exported tokenizer must start a text with BOS; None leaves that to the tokenizer."""
        if (bos := trained_with_bos(self.record, self.config)) is not None:
            return bos
        settings = self.record.settings if self.record else {}
        return None if settings.get("pretokenized", only_token_files(self.config)) else True

    def describe(self, folder: Path, dtype: str) -> list[str]:
        """Write and check all files of a Hugging Face export but the weights. Return notes.

        Raises:
            NotForTransformers: ``transformers`` would compute something else than the trained model.
        """
        self._require_hf_architecture()
        return write_assets(
            resolve(self.config.model.hf_assets_path),
            folder,
            self.declared_shape(),
            dtype,
            add_bos=self.adds_bos(),
            chat=self.identity.get("training.chat_encoding") == "transformers",
            own_fields=getattr(self.model.architecture, "exported_fields", None),
            from_scratch=bool(self._trained_length),
        )

    def _require_hf_architecture(self) -> None:
        if not self.has_sources and (name := own_tokenizer(self.config)):
            raise NotForTransformers(
                f"the model was trained with the tokenizer {name}, which transformers does not have"
            )
        adapter = self.model.spec.state_dict_adapter
        # With an adapter of their own, users state which model of Hugging Face's theirs is.
        if (parts := self._own_computation()) and not (adapter and own_classes(adapter)):
            raise NotForTransformers(
                "the model differs from every architecture of transformers that is known here, in "
                f"{first_names(parts, 3)}"
            )
        if adapter is None:
            raise NotForTransformers("this model has no state_dict_adapter")
        parameters, buffers = self.model.without_hf_name()
        if lost := parameters or [name for name in buffers if BUFFERS not in name]:
            raise NotForTransformers(
                f"TorchTitan has no Hugging Face name for {first_names(lost, 1)} of this model"
            )
        if buffers:
            raise NotForTransformers(
                "this family has no routing bias in transformers, which would send tokens to other experts",
                "model.expert_bias",
                "set it to false to train without load balancing",
            )

    def _own_computation(self) -> list[str]:
        """Name the modules and settings by which the user's model may compute something else than its family."""
        if not is_user_base(self.config.job.base) or self.config.model.hf_fields:
            return []
        names = [
            kind.__name__
            for kind in self.model.module_classes()
            if issubclass(kind, Module) and not all(map(_INITIALIZER.fullmatch, overridden(kind)))
        ]
        shape = shape_of(self.model.spec.model)
        if shape.name and not shape.experts:
            sizes = {key: getattr(shape, key) for key in ("name", "n_layers", "vocab_size", *SHAPE_KEYS)}
            standard = BlankModel(RunConfig(model=ModelConfig(**sizes)))
            mine = architecture(replace(self.model.spec, name=shape.name, model=self.model.architecture))
            names += identity_differences(mine, architecture(standard.spec))
            names += [] if names else self.model.differing_parts(standard)
        return sorted(names)

    def notes(self, given: RunConfig) -> list[str]:
        """Say where a configuration that the user has given describes another model."""
        if not (self.record and self.record.settings) or given.model == self.config.model:
            return []
        now = tokenizer_of(given)
        with suppress(UserError):  # the given model is not used, so it need not be valid
            now |= architecture(BlankModel(given).spec)
        if not (names := identity_differences(self.identity, now)):
            return []
        return [
            f"the trained model is used, not the configuration's: {describe_changes(names, self.identity, now)}"
        ]


def trained_with_bos(record: ModelRecord | None, config: RunConfig) -> bool | None:
    """Return whether a model's training documents began with BOS; None if that is unknown or there is no such token.

    If the record does not say, its sources are examined, or those of ``config`` if they have moved.
    """
    if record and BOS in record.settings:
        recorded: bool | None = record.settings[BOS]
        return recorded
    if record and "data" in record.settings:
        as_trained = replace(config, data=msgspec.convert(record.settings["data"], DataConfig))
        found = trains_with_bos(as_trained)
        if found is not None or not as_trained.data.sources:
            return found
    return trains_with_bos(config)


def tokenizer_of(config: RunConfig) -> dict[str, Any]:
    """Return the tokenizer's identity; empty if this machine lacks it."""
    try:
        folder = tokenizer_folder(config.model.hf_assets_path)
        return tokenizer_identity(str(folder), open_tokenizer(folder), chat=True)
    except UserError:
        return {}
