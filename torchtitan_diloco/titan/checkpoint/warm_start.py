"""Initialize a run from a checkpoint, a milestone or Hugging Face weights.

TorchTitan loads them through ``checkpoint.initial_load_*`` if the island has no checkpoint of its own. This module adds clear
errors, and ``branch`` then replaces one island's weights and data positions by those of its run.
"""

import logging
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystem
from torchtitan.components.checkpointer import DATALOADER, MODEL, OPTIMIZER, TRAIN_STATE
from torchtitan.components.checkpointer.utils import canonical_fqn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.muon import Muon
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint, Stored
from torchtitan_diloco.store.commit_marker import broken
from torchtitan_diloco.store.dcp_metadata import first_failure, stored_keys
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.api import CheckpointManager
from torchtitan_diloco.titan.checkpoint.fused_weights import QKV, empty_part, fuse_qkv, qkv_modules
from torchtitan_diloco.titan.checkpoint.initial_tensors import (
    DATA_RESTARTS,
    InitialWeights,
    Wanted,
    dcp_headers,
    is_titan_02,
    match_dcp,
    match_safetensors,
    require_checkpoint,
    require_step,
)
from torchtitan_diloco.titan.checkpoint.model_check import check_branch
from torchtitan_diloco.titan.checkpoint.saving import Ranks
from torchtitan_diloco.titan.hf.initial_weights import require_own_config
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.loaders.upstream import has_other_islands_loader
from torchtitan_diloco.titan.model.shape import shape_of
from torchtitan_diloco.util.logs import without_message
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)


_HYPERPARAMETERS_OF_02 = ("initial_lr", "betas", "eps", "weight_decay")
"""Loaded only so that the trainer reports those that the run changes."""


class WarmStart(CheckpointManager):
    """Extends the ``initial_load_*`` handling of TorchTitan's checkpoint manager."""

    @dataclass(kw_only=True, slots=True)
    class Config(CheckpointManager.Config):
        chosen_rope: list[str] = field(default_factory=list)
        """RoPE keys of [model] that the user has set, and that may therefore differ from the initial weights'."""

        allow_changes: list[str] = field(default_factory=list)
        """Other parts of the model's identity that may differ from the initial checkpoint's."""

        initial_load_amendments: bool = True
        """Whether a branch inherits its run's amendments."""

        initial_load_mixture: bool = True
        """Whether those include the sources' weights."""

        initial_load_ignore: list[str] = field(default_factory=list)
        """Tensors or modules of the initial weights for which the model need not have a place."""

        def __post_init__(self) -> None:
            # TorchTitan 0.3 warns of its own default at each copy of the config.
            with without_message("initial_load_model_only=True has no effect"):
                CheckpointManager.Config.__post_init__(self)

    sd_adapter: Any
    _ranks: Ranks
    _config: Config

    record: ModelRecord | None = None
    """The record of the trainer's model, which is saved and compared. The trainer sets it."""
    began_with: str | None = None
    """The initial checkpoint that this incarnation loaded; None after a resume or random initialization."""
    branch_point: BranchPoint | None = None
    """Its run's state, if it is a local folder other than Hugging Face weights."""
    warnings: tuple[str, ...] = ()
    """The states that it could not restore, and the changes to its model."""
    changes_optimizer = False
    """Whether it holds the state of another optimizer, which was left out."""
    has_loader_state = False
    """Whether the data loader has been given a saved state, from that checkpoint or from the island's own."""
    island = 0

    @property
    def inherits_amendments(self) -> bool:
        return self._config.initial_load_amendments

    @property
    def inherits_mixture(self) -> bool:
        return self._config.initial_load_mixture

    def _load(self, step: int = -1) -> bool:
        path = self.initial_load_path or (self.sd_adapter.hf_assets_path if self.initial_load_in_hf else None)
        if step == -1 and path and self._find_load_step() == -1:
            if "://" not in path:
                require_checkpoint(Path(path), self.initial_load_in_hf)
                if not self.initial_load_in_hf:
                    self.branch_point = self._read_branch_point(Path(path))
                elif warning := self._compare_configs(Path(path)):
                    logger.warning("%s", warning)
            self.began_with = path
            if self.branch_point is not None and self.branch_point.anchors_only:
                return True
        return bool(super()._load(step))

    def _compare_configs(self, folder: Path) -> str:
        """Raise UserError if Hugging Face weights belong to another model. Return a warning, or ""."""
        model = self.sd_adapter.model_config
        fields = {} if getattr(model, "as_09", False) else getattr(model, "hf_fields", {})
        config = self._config
        return require_own_config(folder, shape_of(model), fields, config.chosen_rope, config.allow_changes)

    def _read_branch_point(self, folder: Path) -> BranchPoint:
        """Read and verify the stored state on all ranks. Raises UserError."""
        found: BranchPoint | UserError | None = None
        if self._ranks.rank == 0:
            try:
                found = BranchPoint.read(folder)
            except UserError as error:
                found = error
        point: BranchPoint | UserError = self._ranks.tell(found)
        if isinstance(point, UserError):
            raise point
        _require_undamaged(folder, self._ranks)
        if self.record is not None:
            config = self._config
            if warning := check_branch(self.record.identity, point, config.chosen_rope, config.allow_changes):
                self.warnings += (warning,)
        for peer in point.peers:
            _require_undamaged(peer.folder, self._ranks, anchors_only=True)
        return point

    def dcp_load(self, state_dict: dict[str, Any], checkpoint_id: str, *arguments: Any, **named: Any) -> None:
        """Load a checkpoint. Raises UserError on all ranks if the initial checkpoint lacks a requested state."""
        if self.began_with is None:
            super().dcp_load(state_dict, checkpoint_id, *arguments, **named)
            self.has_loader_state = DATALOADER in state_dict
            return
        if self.initial_load_in_hf:
            self._require_names(state_dict)
        held = set() if self.initial_load_in_hf else names_in(checkpoint_id)
        if TRAIN_STATE in state_dict:
            require_step(checkpoint_id, f"{TRAIN_STATE}.step" in held)
        is_02 = is_titan_02(held)
        # A record has been compared already.
        is_matched = is_02 or not (
            "://" in checkpoint_id or Path(checkpoint_id, StepPaths.model_record).exists()
        )
        weights = self._match(checkpoint_id, state_dict) if is_matched else None
        if OPTIMIZER in state_dict and self._is_of_other_optimizer(held):
            del state_dict[OPTIMIZER]
            self.changes_optimizer = True
            self.warnings += (
                "the checkpoint holds the state of another optimizer, so this run's starts fresh",
            )
        loader = state_dict.pop(DATALOADER, None)
        adapter = self.sd_adapter
        if weights and self.initial_load_in_hf:
            self.sd_adapter = _MatchedAdapter(adapter, weights)
        try:
            if weights and is_02:
                states = {name: state for name, state in self.states.items() if name in (MODEL, *state_dict)}
                _load_02(checkpoint_id, states, weights.sources, held, self._ranks.group)
            else:
                super().dcp_load(state_dict, checkpoint_id, *arguments, **named)
        except CheckpointException as error:
            _, reason = first_failure(error)
            what = reason.rstrip(".")
            raise UserError(
                f"{SETTING}: {checkpoint_id} is damaged, or not of the model that [model] names ({what})"
            ) from error
        finally:
            self.sd_adapter = adapter
        point = self.branch_point
        # ``branch`` then moves the loader to the run's position.
        has_run_position = point is not None and (
            isinstance(loader, CorpusDataLoader) or has_other_islands_loader(point, self.island)
        )
        if loader is None or has_run_position:
            return
        if is_02:
            self.warnings += (DATA_RESTARTS,)
        elif why := go_on_reading(loader, checkpoint_id, held, self._ranks.group):
            self.warnings += (f"the data position cannot be restored, since {why}",)
        else:
            self.has_loader_state = True

    def _fit_shards(self, state_dict: Mapping[str, torch.Tensor]) -> None:
        """Make a save in Hugging Face's format write exactly the model's tensors. Collective.

        TorchTitan takes their names from the initial weights' index. With scales or more layers in it, the files are invalid.
        """
        if shards := self.sd_adapter.fqn_to_index_mapping:
            first = min(shards.values())
            stages = self._ranks.collect(list(self.sd_adapter.to_hf(_blank(state_dict))))
            self.sd_adapter.fqn_to_index_mapping = {
                name: shards.get(name, first) for stage in stages for name in stage
            }

    def _is_of_other_optimizer(self, held: set[str]) -> bool:
        """Compare a checkpoint's keys with this run's optimizer. Collective, since a pipeline stage may have no Muon."""
        optimizers = self.states[OPTIMIZER].optimizers
        # The state of a user's optimizer may have any names. The load reports those that it lacks.
        is_known = all(isinstance(each, Muon | torch.optim.Adam | torch.optim.AdamW) for each in optimizers)
        has_muon = any(isinstance(each, Muon) for each in optimizers)
        known, muon = zip(*self._ranks.collect((is_known, has_muon)), strict=True)
        return all(known) and any(muon) != any(key.endswith(".momentum_buffer") for key in held)

    def _match(self, folder: str, state_dict: Mapping[str, torch.Tensor]) -> InitialWeights:
        """Match the initial weights to the tensors of all pipeline stages. Raises UserError on all ranks."""
        model = self.states[MODEL]
        tensors = self.sd_adapter.to_hf(_blank(state_dict)) if self.initial_load_in_hf else model.state_dict()
        own = {name: tuple(getattr(tensor, "shape", ())) for name, tensor in tensors.items()}
        wanted = Wanted(
            shapes={name: shape for stage in self._ranks.collect(own) for name, shape in stage.items()},
            ignored=self._config.initial_load_ignore,
            dequantizes=self.initial_load_in_hf_quantized and _dequantizes(self.sd_adapter, folder),
            saved_name=getattr(self.sd_adapter, "saved_name", str),
        )
        is_tied = any(getattr(part, "enable_weight_tying", False) for part in model.model)
        found: InitialWeights | UserError | None = None
        try:
            if self._ranks.rank == 0 and self.initial_load_in_hf:
                found = match_safetensors(Path(folder), wanted)
            elif self._ranks.rank == 0:
                found = match_dcp(folder, dcp_headers(folder), wanted, compare_tied=is_tied)
        except UserError as error:
            found = error
        weights: InitialWeights | UserError = self._ranks.tell(found)
        if isinstance(weights, UserError):
            raise weights
        if weights.warning:
            self.warnings += (weights.warning,)
        return weights

    def _require_names(self, state_dict: Mapping[str, torch.Tensor]) -> None:
        """Raise UserError if parameters would stay random because TorchTitan lacks their Hugging Face names."""
        buffers = {canonical_fqn(n) for part in self.states[MODEL].model for n, _ in part.named_buffers()}
        if lost := [name for name in unknown_to_hf(self.sd_adapter, state_dict) if name not in buffers]:
            raise UserError(
                f"checkpoint.initial_load_in_hf: TorchTitan has no Hugging Face name for "
                f"{first_names(lost, 1)} of this model; "
                "give a checkpoint in TorchTitan's format"
            )


def _require_undamaged(folder: Path, ranks: Ranks, anchors_only: bool = False) -> None:
    """Verify the hashes of an island checkpoint or a milestone, since nothing else detects a flipped bit. Raises UserError.

    Plain TorchTitan checkpoints have no hashes. Call on all ranks, which share the reading.
    """
    why = ""
    try:
        files = Stored.read(folder).files
        unused = (".safetensors", ".distcp") if anchors_only else (".safetensors",)
        names = [name for name in sorted(files) if name.startswith("anchor.") or not name.endswith(unused)]
        why = broken(folder, files, names[ranks.rank :: ranks.size])
    except ValueError as error:
        why = str(error)
    if damage := next(filter(None, ranks.collect(why)), ""):
        raise UserError(f"{SETTING}: {folder} is damaged: {damage}; copy it again, or give another one")


def unknown_to_hf(adapter: Any, state_dict: Mapping[str, torch.Tensor]) -> list[str]:
    """Return the names that a TorchTitan adapter silently drops in a round trip through the Hugging Face format."""
    known = adapter.from_hf(adapter.to_hf(_blank(state_dict)))
    return [name for name in state_dict if name not in known]


def _dequantizes(adapter: Any, folder: str) -> bool:
    """Return whether the adapter has a reader of quantized weights. The default one would drop their scales."""
    return type(adapter.get_hf_storage_reader(folder, True)) is not dcp.HuggingFaceStorageReader


def _blank(state_dict: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: torch.empty(tensor.shape, device="meta") for name, tensor in state_dict.items()}


def names_in(folder: str) -> set[str]:
    """Return the flat keys of a TorchTitan checkpoint. Raises UserError if its metadata is unreadable."""
    return stored_keys(folder, SETTING)


def go_on_reading(loader: Any, folder: str, held: set[str], group: dist.ProcessGroup | None = None) -> str:
    """Restore a data loader's position from a checkpoint. Return "" on success, else the reason. Call on all ranks."""
    there = {name.partition(".")[2] for name in held if name.startswith(f"{DATALOADER}.")}
    state = loader.state_dict()
    ranks = state.get("world_size")  # each rank of TorchTitan's own loader saves a state of its own
    if there != ({"world_size", *(f"dp_rank_{rank}" for rank in range(ranks))} if ranks else set(state)):
        before = sum(name.startswith("dp_rank_") for name in there)
        if ranks and before:
            return f"TorchTitan's loader was saved for {before} data-parallel ranks, and there are {ranks}"
        return f"{folder} has no position for this data loader"
    assign = getattr(loader, "assign", None)
    begin: dict[str, int] = loader.positions() if assign else {}
    try:
        dcp.load({DATALOADER: loader}, checkpoint_id=folder, process_group=group)
    except UserError as error:  # saved for a different corpus or sample order
        return str(error)
    if assign is not None:
        assign(begin | loader.positions())
    return ""


class _MatchedAdapter:
    """Wraps a model's state dict adapter for one load, which uses the files and names that `match_safetensors` chose."""

    def __init__(self, adapter: Any, weights: InitialWeights) -> None:
        self._adapter = adapter
        self._weights = weights

    def to_hf(self, state_dict: dict[str, Any], **options: Any) -> dict[str, Any]:
        tensors = self._adapter.to_hf(state_dict, **options)
        return {self._weights.sources.get(name, name): tensor for name, tensor in tensors.items()}

    def from_hf(self, stored: dict[str, Any], **options: Any) -> Any:
        names = {source: name for name, source in self._weights.sources.items()}
        tensors = {names.get(source, source): tensor for source, tensor in stored.items()}
        return self._adapter.from_hf(tensors, **options)

    def get_hf_storage_reader(self, path: str, from_quantized: bool = False) -> Any:
        reader = self._adapter.get_hf_storage_reader(path, from_quantized)
        reader.fs = _ChosenFiles(self._weights.files)
        return reader


class _ChosenFiles(FileSystem):
    """Lists only the chosen files. PyTorch's reader takes every file that is listed, and the last copy of a tensor wins."""

    def __init__(self, files: Collection[Path]) -> None:
        self._files = files

    def ls(self, path: str | os.PathLike[str]) -> list[str]:
        return [str(file) for file in self._files]


def _load_02(
    folder: str,
    states: Mapping[str, Any],
    sources: Mapping[str, str],
    held: Collection[str],
    group: dist.ProcessGroup | None,
) -> None:
    """Load the weights, Adam's state and the other ``states`` from TorchTitan 0.2, with any sharding on either side.

    Call on all ranks. Raises CheckpointException.

    Args:
        sources: The stored name of each of the model's tensors.
        held: The checkpoint's flat keys.
    """
    weights = dict(states[MODEL].state_dict())
    request = {sources[name]: tensor for name, tensor in weights.items() if name in sources}
    request |= {name: state for name, state in states.items() if name not in (MODEL, OPTIMIZER)}
    adam = states[OPTIMIZER].state_dict() if OPTIMIZER in states else {}
    stored_names: dict[str, str] = {}
    fused: dict[str, list[torch.Tensor]] = {}
    for key, value in adam.items():
        kind, _, rest = key.partition(".")
        parameter, _, entry = rest.rpartition(".")
        parts = _unfused_names(parameter)
        keys = [f"{OPTIMIZER}.{kind}.{sources[part]}.{entry}" for part in parts]
        if kind == "state" and entry != "step" and len(parts) > 1:
            fused[key] = [empty_part(value, weights[part].shape) for part in parts]
            request |= zip(keys, fused[key], strict=True)
        elif kind == "state" or (entry in _HYPERPARAMETERS_OF_02 and keys[0] in held):
            stored_names[key] = keys[0]
            request[keys[0]] = value
    dcp.load(request, checkpoint_id=folder, process_group=group)
    states[MODEL].load_state_dict(weights)
    for key, moments in fused.items():
        fuse_qkv(moments, _head_dim(states[MODEL].model), adam[key])
    if adam:
        states[OPTIMIZER].load_state_dict(adam | {key: request[old] for key, old in stored_names.items()})


def _unfused_names(parameter: str) -> list[str]:
    """Return the names that the model's state dict has for a parameter. Only the optimizer's state stays fused."""
    if ".wqkv." not in parameter:
        return [parameter]
    return [parameter.replace(".wqkv.", f".{part}.") for part in QKV]


def _head_dim(model_parts: Sequence[nn.Module]) -> int:
    return next(module.head_dim for _, module in qkv_modules(model_parts))
