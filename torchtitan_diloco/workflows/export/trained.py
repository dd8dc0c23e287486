"""Take the model and the tokenizer of ``export`` and ``eval`` from the checkpoint's record, not from today's files."""

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.dump import describe_changes
from torchtitan_diloco.config.schema.diloco import DataConfig
from torchtitan_diloco.config.schema.own_tokenizer import own_tokenizer
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.config.schema.shape import SHAPE_KEYS, Shape
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stored_defaults import trained_config
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.data.reading.context_length import longest_sequence
from torchtitan_diloco.data.reading.framing import trains_with_bos
from torchtitan_diloco.data.tokens.listing import only_token_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.identity import Identity, changed, identity_in
from torchtitan_diloco.outer.merge.registry import BUFFERS
from torchtitan_diloco.store.model_record import BOS, LONGEST_SEQUENCE, ModelRecord
from torchtitan_diloco.titan.api import Module
from torchtitan_diloco.titan.checkpoint.warm_start import some
from torchtitan_diloco.titan.model.identity import architecture, tokenizer_identity
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.titan.own_code.classes import overridden, own_classes
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.workflows.export.checkpoints import Checkpoint
from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers, write_assets
from torchtitan_diloco.workflows.export.model import BlankModel

_INITIALIZER = re.compile(r"_?init_\w+|reset_parameters")
"""Methods of a module that affect only its initial weights."""


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """The model in a checkpoint.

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
        record, hub = checkpoint.record(), checkpoint.milestone and checkpoint.milestone.hub
        identity = record.identity if record else identity_in(hub["spec"]["settings"]) if hub else {}
        config = trained_config(record, checkpoint.folder, given) if record else given
        model = BlankModel(config)
        if identity and (names := changed(identity, now := architecture(model.spec) | tokenizer_of(config))):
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
            raise NotForTransformers(f"TorchTitan has no Hugging Face name for {some(lost)} of this model")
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
            names += changed(mine, architecture(standard.spec))
            names += [] if names else self.model.differing_parts(standard)
        return sorted(names)

    def notes(self, given: RunConfig) -> list[str]:
        """Say where a configuration that the user has given describes another model."""
        if not (self.record and self.record.settings) or given.model == self.config.model:
            return []
        now = tokenizer_of(given)
        with suppress(UserError):
            now |= architecture(BlankModel(given).spec)
        if not (names := changed(self.identity, now)):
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
