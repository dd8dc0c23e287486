"""Find the files of initial weights, and read the names and shapes of their tensors from the headers.

Commands use this module, so it imports torch only for a checkpoint in TorchTitan's format.
"""

import json
import os
import re
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.errors import Absent, UserError, os_reason
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.store.folder import MILESTONES, step_folders, step_of
from torchtitan_diloco.store.milestones import is_milestone

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""

_LFS_POINTER = b"version https://git-lfs"
_PIECES = "DCP_SHARDING_INFO"
"""Metadata of a file in which one rank has saved its pieces of the tensors, with their offsets."""


class Unchecked(UserError):
    """This machine has none of the weights' files, or cannot read them. The machine of the job may."""


@dataclass(frozen=True, slots=True)
class Header:
    """A stored tensor. Only safetensors have a ``dtype``, such as "BF16", and a ``file``."""

    shape: tuple[int, ...]
    dtype: str = ""
    file: Path | None = None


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
    steps = steps or [path for path in (*saved, *step_folders(folder / MILESTONES)) if is_milestone(path)]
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
    names = [str(chosen)] if chosen else [name for name in (SINGLE, INDEX) if os.path.lexists(folder / name)]
    if not names:
        # macOS writes a hidden file beside each file that it copies.
        return sorted(folder.glob("[!.]*.safetensors"))
    file = folder / names[0]
    return _shards(file) if file.suffix == ".json" else [file]


def require_numbered_shards(folder: Path) -> None:
    """Raise UserError if the tokenizer's folder has an index with which TorchTitan cannot build its adapter."""
    index = folder / INDEX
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


def safetensors_headers(files: list[Path]) -> dict[str, Header]:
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
