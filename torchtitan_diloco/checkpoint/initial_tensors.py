"""Refuse pretrained weights that hold a tensor for which the model has no place.

Loading asks only for the model's own tensors. Without a bias, a norm or an output layer that the weights were trained with,
the model computes something else.
"""

import json
import re
from collections.abc import Callable, Collection
from fnmatch import fnmatchcase
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from safetensors import SafetensorError, safe_open

from torchtitan_diloco.checkpoint.branch_point import SETTING
from torchtitan_diloco.checkpoint.dcp_metadata import stored_keys
from torchtitan_diloco.errors import UserError

IGNORE = "checkpoint.initial_load_ignore"
HEAD = "lm_head.weight"

_HARMLESS = re.compile(
    r"(inv_freq|freqs_cis|rope\.cache|_extra_state|(tokens_per_expert|expert_bias)(_E)?|e_score_correction_bias)$"
)
"""Buffers that the model computes, and the routing bias, which only ``model.expert_bias = false`` removes."""
_QUANTIZED = re.compile(r"_(scale_inv|blocks|scales)$")
_OTHER_STATES = ("optimizer.", "lr_scheduler.", "dataloader.", "train_state.", "ema.")
_LAYER = re.compile(r"(?:^|\.)layers\.(\d+)\.")


def check_safetensors(
    folder: Path, wanted: Collection[str], ignored: Collection[str], quantized: bool
) -> str:
    """Compare Hugging Face weights with the ``wanted`` names. Return a warning, or "". Raises UserError."""
    try:
        files = _files_by_tensor(folder)

        def read(name: str) -> torch.Tensor:
            with safe_open(files[name], "pt") as file:
                tensor: torch.Tensor = file.get_tensor(name)
            return tensor

        stored = {name for name in files if not (quantized and _QUANTIZED.search(name))}
        embedding = next((name for name in wanted if name.endswith("embed_tokens.weight")), "")
        if HEAD not in wanted and {HEAD, embedding} <= stored:
            _require_tied(folder, read, embedding, ignored)
            stored.remove(HEAD)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, SafetensorError) as error:
        raise UserError(f"{SETTING}: {folder} is damaged ({error}); copy it again") from error
    return _check_unused(folder, stored, wanted, ignored)


def check_dcp(folder: Path, wanted: Collection[str], ignored: Collection[str], is_tied: bool) -> str:
    """Like `check_safetensors`, for a TorchTitan checkpoint, which holds tied weights under both names."""
    stored = {key for key in stored_keys(str(folder), SETTING) if not key.startswith(_OTHER_STATES)}
    if not stored.issuperset(wanted):  # loading names what is missing
        return ""

    def read(name: str) -> torch.Tensor:
        entry = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata[name]
        assert isinstance(entry, dcp.TensorStorageMetadata)
        state = {name: torch.empty(entry.size, dtype=entry.properties.dtype)}
        try:
            dcp.load(state, checkpoint_id=str(folder), no_dist=True)
        except dcp.CheckpointException as error:
            raise UserError(f"{SETTING}: {folder} is damaged; copy it again") from error
        return state[name]

    if is_tied and {HEAD, "tok_embeddings.weight"} <= stored:
        _require_tied(folder, read, "tok_embeddings.weight", ignored)
    modules = {name.partition(".")[0] for name in wanted}
    of_model = {
        key for key in stored if key.partition(".")[0] in modules or key.endswith((".weight", ".bias"))
    }
    return _check_unused(folder, of_model, wanted, ignored)


def _files_by_tensor(folder: Path) -> dict[str, Path]:
    """Locate the tensors that transformers would load. A folder may also hold copies in other formats."""
    if (index := folder / "model.safetensors.index.json").is_file():
        return {name: folder / file for name, file in json.loads(index.read_bytes())["weight_map"].items()}
    files: dict[str, Path] = {}
    for path in [*folder.glob("model.safetensors")] or folder.glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            files |= dict.fromkeys(file.keys(), path)
    return files


def _require_tied(
    folder: Path, read: Callable[[str], torch.Tensor], embedding: str, ignored: Collection[str]
) -> None:
    if not _is_within(HEAD, ignored) and not torch.equal(read(HEAD).float(), read(embedding).float()):
        raise UserError(
            f"{SETTING}: the model ties its output layer to the embedding, but {HEAD} in {folder} differs from "
            f"{embedding}; set model.tie_embeddings = false, and tie_word_embeddings in any config.json there"
        )


def _check_unused(folder: Path, stored: set[str], wanted: Collection[str], ignored: Collection[str]) -> str:
    layers = 1 + max(map(_layer_of, wanted), default=-1)
    unused = sorted(
        name
        for name in stored.difference(wanted)
        if not (_HARMLESS.search(name) or _is_within(name, ignored))
    )
    if refused := [name for name in unused if _layer_of(name) < layers]:
        kinds = list(dict.fromkeys(re.sub(r"\.\d+\.", ".*.", name) for name in refused))
        raise UserError(
            f"{SETTING}: the model has no place for {len(refused)} tensor(s) in {folder}: "
            f"{', '.join(kinds[:5])}{', ...' * (len(kinds) > 5)}. Choose the model that they belong to; to train "
            f"without them, list them or their modules in {IGNORE}"
        )
    return f"only the first {layers} of {1 + max(map(_layer_of, unused))} layers are loaded" if unused else ""


def _layer_of(name: str) -> int:
    found = _LAYER.search(name)
    return int(found[1]) if found else -1


def _is_within(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*") for pattern in patterns)
