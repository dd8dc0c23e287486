"""Decide from the headers of initial weights which stored tensor becomes which parameter.

Loading asks only for the model's own tensors. Without a scale, a bias or an output layer that the weights were trained
with, the model computes something else, so such weights are refused.

The commands' checks and the load share the answer. Since commands use this module, it imports torch only for a checkpoint
in TorchTitan's format, and to compare a tied model's output layer with its embedding, whose equality no header shows.
"""

import json
import os
import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.shape import FAMILIES
from torchtitan_diloco.errors import Absent, Finding, UserError, os_reason
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.store.folder import MILESTONES, step_folders, step_of
from torchtitan_diloco.store.milestones import is_milestone
from torchtitan_diloco.util.units import first_names

Shapes = Mapping[str, tuple[int, ...]]

SINGLE_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""

_LFS_POINTER = b"version https://git-lfs"
_PIECES = "DCP_SHARDING_INFO"
"""Metadata of a file in which one rank has saved its pieces of the tensors, with their offsets."""

IGNORE_SETTING = "checkpoint.initial_load_ignore"

HEAD = "lm_head.weight"
EMBEDDING = "tok_embeddings.weight"
FP8_BLOCK = [128, 128]
"""The only block size that TorchTitan dequantizes."""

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
COMPARED_ROWS = 4096
"""Rows that are compared at a time, since a login node has little memory."""

DATA_RESTARTS = Finding(
    "the position of TorchTitan 0.2's loader cannot be restored, which stops a new run",
    'set checkpoint.exclude_from_loading = ["dataloader"], and use other data to avoid repeats',
)

_RENAMED_AFTER_02 = {
    r"^output\.": "lm_head.",
    r"\.attention\.(w[qkv])\.": r".attention.qkv_linear.\1.",
    r"\.moe\.experts\.(w[13])$": r".moe.routed_experts.inner_experts.\1_EFD",
    r"\.moe\.experts\.w2$": ".moe.routed_experts.inner_experts.w2_EDF",
    r"\.moe\.expert_bias$": ".moe.expert_bias_E",
}
_FAMILY_MARKS = {
    "deepseek_v3": ".attention.wkv_a.",
    "gpt_oss": ".attention.sinks",
    "qwen3": ".attention.q_norm.",
    "llama4": ".moe.",
}
"""Part of a tensor's name that Llama 3 and the later families in this table do not have."""


class Unchecked(UserError):
    """This machine has none of the weights' files, or cannot read them. The machine of the job may."""


@dataclass(frozen=True, slots=True)
class Header:
    """A stored tensor. Only safetensors have a ``dtype``, such as "BF16", and a ``file``."""

    shape: tuple[int, ...]
    dtype: str = ""
    file: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """What a run asks of its initial weights.

    Attributes:
        shapes: The model's tensors, named as in the weights' format. If they are unknown, only the files are checked.
        ignored: The patterns in `IGNORE_SETTING`.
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


def require_checkpoint(folder: Path, in_hf: bool) -> None:
    """Raise UserError, with a remedy, if ``folder`` is not a checkpoint of the expected kind. Lists files only."""
    if not os.path.isdir(folder):
        raise Absent(
            f"{SETTING}: {folder} does not exist on this island; copy it there, or set the path only in the [[islands]] "
            "table of an island that has the checkpoint, from which the others then get the weights"
        )
    if not os.access(folder, os.R_OK | os.X_OK):
        raise Unchecked(f"{SETTING}: this account may not read {folder}; change its permissions")
    has_safetensors = any(folder.glob("*.safetensors"))
    is_titans = (folder / ".metadata").is_file() or is_milestone(folder)
    if in_hf and not has_safetensors:
        problem = f"{SETTING}: {folder} holds no safetensors"
        if is_titans:
            raise UserError(
                f"{problem}, but a TorchTitan checkpoint; set checkpoint.initial_load_in_hf = false"
            )
        if any(folder.glob("pytorch_model*.bin")):
            raise UserError(f"{problem}; save the model again with transformers' save_pretrained")
        raise Unchecked(
            f"{problem}; download the weights, or copy them there, or remove checkpoint.initial_load_in_hf"
        )
    if in_hf or is_titans:
        return
    problem = f"{SETTING}: {folder} is not a complete TorchTitan checkpoint"
    saved = step_folders(folder)
    steps = [path for path in saved if os.path.exists(path / ".metadata")]
    if os.access(folder / MILESTONES, os.R_OK):
        saved += step_folders(folder / MILESTONES)
    steps = steps or [path for path in saved if is_milestone(path)]
    if steps:
        latest = max(steps, key=step_of)
        raise UserError(f"{problem}; it holds checkpoints: give one of them, {latest} for instance")
    if has_safetensors:
        raise UserError(f"{problem}; it holds safetensors: set checkpoint.initial_load_in_hf = true")
    raise Unchecked(f"{problem}; it has no .metadata, which is written last")


def safetensors_files(folder: Path) -> list[Path]:
    """Return the files that transformers would load, since a folder may also hold those of an earlier save.

    If neither of transformers' file names is there, as in some of TorchTitan's saves, all files count. Raises UserError.
    """
    if (folder / "adapter_config.json").exists():
        raise UserError(
            f"{SETTING}: {folder} holds a PEFT adapter, which would be left out; save the result of merge_and_unload(), "
            "or move adapter_config.json away to start from the base model"
        )
    chosen = config_fields(folder).get("transformers_weights")
    names = (
        [str(chosen)]
        if chosen
        else [name for name in (SINGLE_FILE, INDEX_FILE) if os.path.lexists(folder / name)]
    )
    if not names:
        # macOS writes a hidden file beside each file that it copies.
        return sorted(folder.glob("[!.]*.safetensors"))
    file = folder / names[0]
    return _shards(file) if file.suffix == ".json" else [file]


def require_numbered_shards(folder: Path) -> None:
    """Raise UserError if the tokenizer's folder has an index with which TorchTitan cannot build its adapter."""
    index = folder / INDEX_FILE
    for shard in _shards(index) if os.path.isfile(index) else ():
        if not re.search(r"\d", shard.name):
            raise UserError(
                f"{SETTING}: {index} names {shard.name}, but TorchTitan needs numbered shards; remove the index"
            )


def _shards(index: Path) -> list[Path]:
    try:
        names = json.loads(index.read_bytes())["weight_map"].values()
        return sorted({index.parent / name for name in names})
    except OSError as error:
        raise _unreadable(index, error) from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(f"{SETTING}: {index} is damaged ({error!r}); copy it again") from error


def config_fields(folder: Path) -> dict[str, Any]:
    """Return the fields of the folder's config.json, or none if it has none. Raises UserError."""
    file = folder / hf_config.FILE
    try:
        return hf_config.read(file) if file.is_file() else {}
    except UserError as error:
        raise UserError(f"{SETTING}: {error}") from error


def _safetensors_headers(files: list[Path]) -> dict[str, Header]:
    """Describe the tensors in these files. Raises UserError if a file is incomplete, or two hold the same tensor."""
    headers: dict[str, Header] = {}
    for file in files:
        try:
            own, are_pieces = _read_header(file)
        except OSError as error:
            raise _unreadable(file, error) from error
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise UserError(f"{SETTING}: {file} is damaged ({error}); copy it again") from error
        for name, header in own.items():
            if (other := headers.get(name)) and not are_pieces:
                raise UserError(
                    f"{SETTING}: both {other.file} and {file.name} hold {name}; remove the files of the earlier save"
                )
            shape = tuple(map(max, header.shape, (other or header).shape))
            headers[name] = Header(shape, header.dtype, file)
    return headers


def _read_header(file: Path) -> tuple[dict[str, Header], bool]:
    """Return a file's tensors, and whether they are pieces. The shape of a piece is that of the tensor up to its end."""
    with open(file, "rb", buffering=0) as stream:
        size = os.fstat(stream.fileno()).st_size
        length = int.from_bytes(stream.read(8), "little")
        if not 0 < length <= min(size - 8, MAX_HEADER_BYTES):
            stream.seek(0)
            if stream.read(len(_LFS_POINTER)) == _LFS_POINTER:
                raise UserError(f"{SETTING}: {file} is a Git LFS pointer; run `git lfs pull` in its folder")
            raise ValueError("it has no complete safetensors header")
        entries = json.loads(stream.read(length))
    metadata = entries.pop("__metadata__", None) or {}
    expected = 8 + length + max((entry["data_offsets"][1] for entry in entries.values()), default=0)
    if size != expected:
        raise ValueError(f"it has {size} of {expected} bytes")
    pieces = json.loads(metadata.get(_PIECES, "{}"))
    headers = {}
    for name, entry in entries.items():
        offsets = pieces[name]["saved_offsets"] if pieces else [0] * len(entry["shape"])
        shape = tuple(offset + count for offset, count in zip(offsets, entry["shape"], strict=True))
        headers[name] = Header(shape, entry["dtype"], file)
    return headers, bool(pieces)


def dcp_headers(folder: str) -> dict[str, Header]:
    """Describe the entries of a checkpoint in TorchTitan's format, at a path or URL. Other values count as scalars.

    Raises UserError if a local file is missing or truncated.
    """
    from torchtitan_diloco.store.dcp_metadata import read_metadata

    try:
        metadata = read_metadata(folder, SETTING)
    except UserError as error:  # the job may have a newer PyTorch
        raise Unchecked(str(error)) from error
    ends: dict[str, int] = defaultdict(int)
    for item in metadata.storage_data.values() if "://" not in folder else ():
        ends[item.relative_path] = max(ends[item.relative_path], item.offset + item.length)
    for name, end in sorted(ends.items()):
        file = Path(folder, name)
        try:
            size = file.stat().st_size
        except OSError as error:
            raise _unreadable(file, error) from error
        if size < end:
            raise UserError(f"{SETTING}: {file} is damaged (it has {size} of {end} bytes); copy it again")
    entries = metadata.state_dict_metadata
    return {name: Header(tuple(getattr(entry, "size", ()))) for name, entry in entries.items()}


def _unreadable(file: Path, error: OSError) -> UserError:
    if isinstance(error, FileNotFoundError):
        return UserError(f"{SETTING}: {file} is missing; finish the download, or copy it there")
    return Unchecked(f"{SETTING}: {file} cannot be read ({os_reason(error)}); make it readable")


def match_safetensors(folder: Path, wanted: Wanted) -> InitialWeights:
    """Match Hugging Face weights to the model, as transformers would. Raises UserError.

    Tensors are read only if a tied model is stored under both names, since those must be equal.
    """
    files = safetensors_files(folder)
    stored = _safetensors_headers(files)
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
        source = _first_stored(stored, sources[embedding], HEAD)
        sources[embedding] = source
        if source != HEAD and not _is_within(HEAD, wanted.ignored):
            _require_tied_safetensors(folder, stored, source)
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
    if is_titan_02(stored):
        _require_family_of_02(folder, stored, wanted.shapes)
        names = {name_after_02(name): name for name in stored}
    sources = {name: names.get(name, name) for name in wanted.shapes}
    _require_all(folder, stored, sources, wanted.shapes)
    is_compared = compare_tied and {HEAD, EMBEDDING} <= sources.keys()
    if is_compared and not _is_within(sources[HEAD], wanted.ignored):
        _require_tied_dcp(folder, stored, sources[HEAD], EMBEDDING)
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
            f"without them, list them or their modules in {IGNORE_SETTING}"
        )
    return f"only the first {layers} of {1 + max(map(_layer_of, unused))} layers are loaded" if unused else ""


def _layer_of(name: str) -> int:
    found = _LAYER.search(name)
    return int(found[1]) if found else -1


def _is_within(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*") for pattern in patterns)


def _require_tied_safetensors(folder: Path, stored: Mapping[str, Header], embedding: str) -> None:
    """Raise UserError if `HEAD` differs from ``embedding``."""
    from safetensors import SafetensorError, safe_open

    try:
        with (
            safe_open(stored[HEAD].file, "pt") as heads,
            safe_open(stored[embedding].file, "pt") as embeddings,
        ):
            first = heads.get_slice(HEAD)
            second = embeddings.get_slice(embedding)
            count = first.get_shape()[0]
            starts = range(0, count, COMPARED_ROWS)
            blocks = (slice(start, min(start + COMPARED_ROWS, count)) for start in starts)
            is_equal = first.get_shape() == second.get_shape() and all(
                first[rows].float().equal(second[rows].float()) for rows in blocks
            )
    except (OSError, SafetensorError) as error:
        raise UserError(f"{SETTING}: {folder} is damaged ({error}); copy it again") from error
    if not is_equal:
        raise _untied(str(folder), HEAD, embedding)


def _require_tied_dcp(folder: str, stored: Mapping[str, Header], head: str, embedding: str) -> None:
    """Raise UserError if two tensors of a checkpoint in TorchTitan's format differ."""
    import torch
    import torch.distributed.checkpoint as dcp

    state = {name: torch.empty(stored[name].shape, dtype=torch.float32) for name in (head, embedding)}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="torch.distributed is")
        try:
            dcp.load(state, checkpoint_id=folder, no_dist=True)
        except dcp.CheckpointException as error:
            raise UserError(f"{SETTING}: {folder} is damaged; copy it again") from error
    if not state[head].equal(state[embedding]):
        raise _untied(folder, head, embedding)


def _untied(folder: str, head: str, embedding: str) -> UserError:
    return UserError(
        f"{SETTING}: the model ties its output layer to the embedding, but {head} in {folder} differs from "
        f"{embedding}; set model.tie_embeddings = false, and tie_word_embeddings in any config.json there"
    )


def is_titan_02(keys: Collection[str]) -> bool:
    """Return whether these are the keys of a TorchTitan 0.2 checkpoint. Later versions renamed the output layer."""
    return "output.weight" in keys and "lm_head.weight" not in keys


def name_after_02(name: str) -> str:
    """Translate the name of a tensor of TorchTitan 0.2 to that of 0.3."""
    for old, new in _RENAMED_AFTER_02.items():
        name = re.sub(old, new, name)
    return name


def _require_family_of_02(folder: str, stored: Collection[str], wanted: Collection[str]) -> None:
    """Raise UserError unless the ``stored`` tensors are Llama 3's or Qwen3's, and of the family of any ``wanted`` ones."""
    family = _family(stored)
    problem = f"{SETTING}: {folder} holds a {family} model of TorchTitan 0.2"
    if family not in FAMILIES:
        raise UserError(
            f"{problem}, and only {' and '.join(FAMILIES)} can be read; convert it with that version's convert_to_hf.py, "
            "and set checkpoint.initial_load_in_hf = true"
        )
    if wanted and _family(wanted) != family:
        raise UserError(f'{problem}; set model.name = "{family}"')


def _family(names: Collection[str]) -> str:
    marked = (family for family, mark in _FAMILY_MARKS.items() if any(mark in name for name in names))
    return next(marked, "llama3")
