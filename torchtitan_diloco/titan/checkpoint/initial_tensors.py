"""Decide from the headers which stored tensor becomes which parameter. The commands' checks and the load share the answer.

Loading asks only for the model's own tensors. Without a scale, a bias or an output layer that the weights were trained
with, the model computes something else, so such weights are refused.
"""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.titan.checkpoint import titan_02
from torchtitan_diloco.titan.checkpoint.tied_weights import HEAD, require_equal_dcp, require_equal_safetensors
from torchtitan_diloco.titan.checkpoint.weight_files import (
    Header,
    config_fields,
    safetensors_files,
    safetensors_headers,
)
from torchtitan_diloco.util.units import first_names

IGNORE = "checkpoint.initial_load_ignore"
EMBEDDING = "tok_embeddings.weight"
FP8_BLOCK = [128, 128]
"""The only block size that TorchTitan dequantizes."""

Shapes = Mapping[str, tuple[int, ...]]

_HARMLESS = re.compile(
    r"(inv_freq|freqs_cis|rope\.cache|_extra_state|(tokens_per_expert|expert_bias)(_E)?|e_score_correction_bias)$"
)
"""Buffers that the model computes, and the routing bias, which only ``model.expert_bias = false`` removes."""
_MATRIX = re.compile(r"(weight|weight_packed|_blocks)$")
_UNQUANTIZED = ("F64", "F32", "F16", "BF16")
_DEQUANTIZED = re.compile(r"_(scale_inv|blocks|scales)$")
"""Tensors that TorchTitan's readers of FP8 and MXFP4 weights consume."""
_QUANTIZED_RELEASE = re.compile(
    r"([\w.-]+?)[-_.](?:fp8|(?:mx|nv)fp4|awq|gptq|bnb|int[48]|w[48]a\d+)", re.IGNORECASE
)
_OTHER_STATES = ("optimizer.", "lr_scheduler.", "dataloader.", "train_state.", "ema.")
_LAYER = re.compile(r"(?:^|\.)(?:layers|h)\.(\d+)\.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What a run asks of its initial weights.

    Attributes:
        shapes: The model's tensors, named as in the weights' format. If they are unknown, only the files are checked.
        ignored: The patterns in `IGNORE`.
        dequantizes: Whether the model's reader will multiply quantized weights by their scales.
        saved_name: Converts another stored name that ``transformers`` loads to the one in ``shapes``.
    """

    shapes: Shapes = field(default_factory=dict)
    ignored: Collection[str] = ()
    dequantizes: bool = False
    saved_name: Callable[[str], str] = str


@dataclass(frozen=True, slots=True)
class InitialWeights:
    """How to load initial weights.

    Attributes:
        sources: The stored name of each of the model's tensors.
        warning: What is left out, or "".
        files: The safetensors files to read.
    """

    sources: dict[str, str]
    warning: str
    files: Collection[Path] = ()


def match_safetensors(folder: Path, wanted: Wanted) -> InitialWeights:
    """Match Hugging Face weights to the model, as transformers would. Raises UserError.

    Tensors are read only if a tied model is stored under both names, since those must be equal.
    """
    files = safetensors_files(folder)
    stored = safetensors_headers(files)
    is_quantized = _check_quantization(folder, stored, wanted)
    renamed = {wanted.saved_name(name): name for name in stored}
    # A base model without its output layer is saved without the prefix.
    sources = {
        name: _first_stored(stored, name, renamed.get(name, name), name.removeprefix("model."))
        for name in wanted.shapes
    }
    unused = {name for name in stored if not (is_quantized and _DEQUANTIZED.search(name))}
    embedding = next((name for name in sources if name.endswith(("embed_tokens.weight", "wte.weight"))), "")
    if embedding and HEAD not in sources and HEAD in stored:  # a tied model asks only for its embedding
        source = sources[embedding] = _first_stored(stored, sources[embedding], HEAD)
        if source != HEAD and not _is_within(HEAD, wanted.ignored):
            require_equal_safetensors(folder, stored, source)
        unused.remove(HEAD)
    if not is_quantized:  # packed tensors have other names and shapes
        _require_all(str(folder), stored, sources, wanted.shapes)
    return InitialWeights(sources, _check_unused(str(folder), unused, sources, wanted.ignored), files)


def match_dcp(
    folder: str, headers: Mapping[str, Header], wanted: Wanted, *, compare_tied: bool = False
) -> InitialWeights:
    """Match the `dcp_headers` of a plain TorchTitan checkpoint to the model. Raises UserError.

    Such a checkpoint has tied weights under both names. ``compare_tied`` loads both, and requires them to be equal.
    """
    stored = {key: header for key, header in headers.items() if not key.startswith(_OTHER_STATES)}
    names = {name: name for name in stored}
    if titan_02.is_titan_02(stored):
        titan_02.require_family(folder, stored, wanted.shapes)
        names = {titan_02.current_name(name): name for name in stored}
    sources = {name: names.get(name, name) for name in wanted.shapes}
    _require_all(folder, stored, sources, wanted.shapes)
    is_compared = compare_tied and {HEAD, EMBEDDING} <= sources.keys()
    if is_compared and not _is_within(sources[HEAD], wanted.ignored):
        require_equal_dcp(folder, stored, sources[HEAD], EMBEDDING)
    modules = {name.partition(".")[0] for name in sources.values()}
    of_model = {
        key for key in stored if key.partition(".")[0] in modules or key.endswith((".weight", ".bias"))
    }
    return InitialWeights(sources, _check_unused(folder, of_model, sources, wanted.ignored))


def require_step(folder: str, has_step: bool) -> None:
    """Raise UserError unless a checkpoint from which the step is to be loaded has one."""
    if not has_step:
        raise UserError(
            f"{SETTING}: {folder} holds the model only, as with checkpoint.last_save_model_only; set "
            "checkpoint.initial_load_model_only = true to load it, or give an earlier checkpoint"
        )


def unquantized_release(name: str) -> str:
    """Return the advice for a quantized model with this Hub name or path."""
    found = _QUANTIZED_RELEASE.findall(name.replace("--", "/"))  # Hugging Face's cache writes OWNER--NAME
    release = found[-1] if found else "which the model card names as base_model"
    return f"start from the unquantized release, {release}"


def _check_quantization(folder: Path, stored: Mapping[str, Header], wanted: Wanted) -> bool:
    """Return whether the weights are quantized. Raises UserError if their scales would be dropped or misread."""
    matrices = (name for name in stored if _MATRIX.search(name) and not _is_within(name, wanted.ignored))
    name = next((name for name in matrices if stored[name].dtype not in _UNQUANTIZED), "")
    if not name:
        return False
    settings = config_fields(folder).get("quantization_config")
    block = settings.get("weight_block_size", FP8_BLOCK) if isinstance(settings, dict) else FP8_BLOCK
    if not (wanted.dequantizes and block == FP8_BLOCK):
        raise UserError(
            f"{SETTING}: {folder} is quantized ({name} is {stored[name].dtype}), and "
            "checkpoint.initial_load_in_hf_quantized reads only the releases of deepseek_v3 and gpt_oss; "
            f"{unquantized_release(str(folder))}"
        )
    return True


def _first_stored(stored: Collection[str], *names: str) -> str:
    return next((name for name in names if name in stored), names[0])


def _require_all(
    folder: str, stored: Mapping[str, Header], sources: Mapping[str, str], shapes: Shapes
) -> None:
    if missing := [source for source in sources.values() if source not in stored]:
        raise UserError(
            f"{SETTING}: {folder} lacks {first_names(missing, 1)} of the model's tensors; set [model] to the model "
            "that it holds, or copy it again if it is incomplete"
        )
    for name, source in sources.items():
        if stored[source].shape != shapes[name]:
            raise UserError(
                f"{SETTING}: {source} has the shape {list(stored[source].shape)} in {folder}, and "
                f"{list(shapes[name])} in the model; give the model the sizes that it was trained with"
            )


def _check_unused(folder: str, stored: set[str], sources: Mapping[str, str], ignored: Collection[str]) -> str:
    """Raise UserError if the model has no place for a tensor. Return a warning if it only has fewer layers, or ""."""
    if not sources:
        return ""
    layers = 1 + max(map(_layer_of, sources))
    unused = sorted(
        name
        for name in stored.difference(sources.values())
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
