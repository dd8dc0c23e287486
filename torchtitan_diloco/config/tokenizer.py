"""Locate and hash a configuration's tokenizer, including bundled ones, and name corpora after that hash.

A corpus's name covers the settings that it is prepared with. A changed setting then leads to a new corpus, and earlier
runs keep theirs.
"""

import hashlib
import json
import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.errors import Absent, UserError, os_reason

_TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "merges.txt")
"""What TorchTitan's tokenizer reads, in its order of preference; vocab and merges belong together."""
VOCABULARY_FILES = ("tokenizer.json", "vocab.json", "vocab.txt", "merges.txt")
"""The files that TorchTitan's HuggingFaceTokenizer takes a vocabulary from; the first one alone if it is there."""
SPECIAL_KEYS = tuple(f"{name}_token" for name in ("bos", "eos", "pad", "unk", "sep", "cls", "mask"))
TRAINING_COPY = "training_tokenizer"
"""Subfolder of an export that holds the tokenizer as it was in training, so that the run's corpora still fit."""
EXPORTED_HASH = "exported.sha256"
"""File in that subfolder. The copy stands for the exported tokenizer only while that has this hash."""

_AUTO_ENDING = re.compile(r"\.auto-[0-9a-f]{8}$")
WITHOUT_BOS = "bos-left-out-by-default"
"""An empty file in a corpus for which ``bos = "auto"`` has left out the BOS token."""


def tokenizer_folder(hf_assets_path: str) -> Path:
    """Folder that ``model.hf_assets_path`` means: "bundled:NAME" is a shipped one, anything else a path.

    Raises:
        UserError: there is no such folder, or no tokenizer in it.
    """
    try:
        folder = resolve(hf_assets_path)
    except UserError as e:
        raise UserError(f"model.hf_assets_path: {e}") from None
    if not folder.is_dir():
        raise Absent(
            f'model.hf_assets_path: folder "{hf_assets_path}" does not exist (working directory {Path.cwd()})'
        )
    if not any((folder / f).is_file() for f in _TOKENIZER_FILES):
        raise Absent(f'model.hf_assets_path: folder "{hf_assets_path}" holds no tokenizer.json')
    return folder


def tokenizer_digest(hf_assets_path: str) -> str:
    """SHA-256 over the tokenizer's files: the same for one tokenizer wherever it lies. Errors as `tokenizer_folder`."""
    folder = tokenizer_folder(hf_assets_path)
    present = [folder / f for f in _TOKENIZER_FILES if (folder / f).is_file()]
    if present[0].name == "tokenizer.json":
        present = present[:1]
    digest = hashlib.sha256()
    for file in present:
        content = file.read_bytes()
        digest.update(f"{file.name} {len(content)}\n".encode())
        digest.update(content)
    return digest.hexdigest()


def tokenizer_sha256(folder: Path, *, setting: str = "model.hf_assets_path") -> str:
    """Hash of everything that determines the ids of a text: vocabulary files and declared special tokens; no chat templates.

    Corpora store this hash, and runs store `tokenizer_digest`, so neither can replace the other.
    Raises UserError naming `setting` when the folder holds no tokenizer.
    """
    return _hash_files(training_folder(folder, setting), setting)


def training_folder(folder: Path, setting: str) -> Path:
    """Return the folder itself, or an export's copy of the tokenizer as it was in training."""
    with suppress(OSError):  # only an export has that copy
        if (folder / TRAINING_COPY / EXPORTED_HASH).read_bytes() == _hash_files(folder, setting).encode():
            return folder / TRAINING_COPY
    return folder


def _hash_files(folder: Path, setting: str) -> str:
    present = [name for name in VOCABULARY_FILES if (folder / name).is_file()]
    if not present:
        raise Absent(
            f"{setting}: no tokenizer.json in {folder}; give a folder that holds a Hugging Face tokenizer"
        )
    used = present[:1] if present[0] == "tokenizer.json" else present
    try:
        content = {name: hashlib.sha256((folder / name).read_bytes()).hexdigest() for name in used}
    except OSError as error:
        raise UserError(f"{setting}: cannot read the tokenizer in {folder}: {os_reason(error)}") from error
    config = read_config(folder / "tokenizer_config.json", setting)
    special = {key: config[key] for key in (*SPECIAL_KEYS, "added_tokens_decoder") if config.get(key)}
    return hashlib.sha256(json.dumps([content, special], sort_keys=True).encode()).hexdigest()


def read_config(file: Path, setting: str) -> dict[str, Any]:
    """Return the JSON object in ``file``, or {} if there is no such file."""
    try:
        config = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    except OSError as error:
        raise UserError(
            f"{setting}: cannot read the tokenizer in {file.parent}: {os_reason(error)}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise UserError(f"{setting}: {file} is not JSON ({error})") from error
    if not isinstance(config, dict):
        raise UserError(f"{setting}: {file} is not a JSON object")
    return config


def auto_ending(source: DataSource, tokenizer: str | Path, seq_len: int) -> str:
    """Return the ending of a source's path, which is equal at all sites. Raises UserError without the tokenizer."""
    bos = "tokenizer" if source.bos == "auto" else source.bos  # both prepare the same corpus
    options = [Path(source.prepare_from).name, source.text_key, source.format or "auto", bos]
    options += sorted(set(source.exclude or ()))
    record = json.dumps([tokenizer_sha256(resolve(tokenizer)), source.row_length(seq_len), *options])
    return f".auto-{hashlib.sha256(record.encode()).hexdigest()[:8]}"


def rename_corpora(config: RunConfig, written: dict[str, str]) -> None:
    """Give each source the path of the corpus that fits its settings, in the run's sources and in those of its islands.

    ``written`` maps expanded paths to their written forms, and receives the new names.
    """
    for settings in ({"data.sources": config.data.sources}, *(table.settings for table in config.islands)):
        sources = settings.get("data.sources", [])
        tokenizer = str(settings.get("model.hf_assets_path", config.model.hf_assets_path))
        for i, source in enumerate(sources):
            # A subclass of str marks a path that cannot be expanded here, and must stay as it is.
            if not source.prepare_from or type(source.path) is not str:
                continue
            is_named = _AUTO_ENDING.search(source.path)
            if not is_named and source.bos == "always" and os.path.exists(Path(source.path, WITHOUT_BOS)):
                # A new site has prepared that corpus before it had the run's defaults. Other runs may be reading it.
                sources[i] = replace(source, path=f"{source.path.rstrip('/')}.with-bos")
            elif is_named:
                with suppress(UserError, OSError):  # a machine without the tokenizer reads no corpus
                    ending = auto_ending(source, tokenizer, config.training.seq_len)
                    sources[i] = replace(source, path=_AUTO_ENDING.sub(ending, source.path))
                    if source.path in written:
                        written[sources[i].path] = _AUTO_ENDING.sub(ending, written[source.path])
            if source.format == "auto" and _has_whole_code(sources[i].path):
                # Likewise for a run that cuts its code at blank lines.
                sources[i] = replace(source, path=f"{sources[i].path.rstrip('/')}.cut")


def _has_whole_code(path: str) -> bool:
    """Read the one field of a corpus's manifest that its name depends on. `data.manifest` checks the others."""
    try:
        manifest = json.loads(Path(path, "manifest.json").read_bytes())
    except (OSError, ValueError, RecursionError):
        # The corpus is yet to be prepared, or opening it reports the damage.
        return False
    return isinstance(manifest, dict) and manifest.get("input_format") == "whole-code"
