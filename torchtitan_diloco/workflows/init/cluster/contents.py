"""Choose the model and the tokenizer of a cluster run.

The sites need the files, and this machine does not. `data prepare` downloads those of the Hugging Face Hub, and for the
others, the steps return a comment that asks for a copy.
"""

import os
import re
from pathlib import Path
from typing import Any

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.catalog import unknown_model
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import VOCABULARY_FILES
from torchtitan_diloco.data.preparing.tokenizer_files import HUB_NAME
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init import model
from torchtitan_diloco.workflows.init.cluster.sizing import LARGE_FROM
from torchtitan_diloco.workflows.init.cluster.sources import local_path, written_path
from torchtitan_diloco.workflows.init.draft import Draft, Inputs
from torchtitan_diloco.workflows.init.text import use_tokenizer
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, parameter_count

RECIPE_TOKENIZER = "HuggingFaceTB/SmolLM2-135M"
TOKENIZERS = {"llama3": "meta-llama/Llama-3.1-8B", "qwen3": "Qwen/Qwen3-8B"}
"""By family, a repository with the tokenizer that all its sizes share."""


def choose_model(draft: Draft, recipe: Draft, inputs: Inputs) -> list[str]:
    """Set [model] from a flavor, a pretrained model or the recipe. Raises UserError."""
    is_folder = inputs.model is not None and _is_folder(inputs.model)
    if inputs.hf_config and inputs.model is None:
        return _use_config(draft, inputs.hf_config, inputs.tokenizer)
    if inputs.hf_config and not is_folder:
        raise UserError(
            "--hf-config: with --model, describes a folder at the sites; give that folder, with ./ before a relative path, "
            "or leave out --model to train from scratch"
        )
    if inputs.model is None:
        draft.put("model", {"name": "llama3"} | recipe.get("model"))
        draft.put(
            "model.flavor", recipe.get("model.flavor"), "of Llama 3, with the smaller sizes in this table"
        )
        return _choose_tokenizer(draft, inputs.tokenizer, RECIPE_TOKENIZER)
    if is_folder or "/" in inputs.model:
        if inputs.tokenizer:
            raise UserError(
                "--tokenizer: --model was trained with its own tokenizer; leave out one of the two options"
            )
        if is_folder:
            return _use_folder(draft, inputs.model, inputs.hf_config)
        return _use_repository(draft, inputs.model)
    name, _, flavor = inputs.model.partition(":")
    if name not in TOKENIZERS or not flavor:
        raise UserError(
            f"--model: {inputs.model!r} is not a Llama or Qwen3 model; give a flavor such as llama3:8B or qwen3:14B, or a "
            "pretrained model's folder or OWNER/NAME"
        )
    for _, message in unknown_model(name, flavor):
        raise UserError(f"--model: {message}")
    draft.put("model", {"name": name, "flavor": flavor})
    bundled = "bundled:bpe2048" if flavor.startswith("debugmodel") else None
    return _choose_tokenizer(draft, inputs.tokenizer or bundled, TOKENIZERS[name])


def choose_length(draft: Draft, config: RunConfig) -> None:
    """Set the sequence length for the model of ``config``."""
    shape = approximate_shape(config)
    assert shape is not None
    seq_len = min(4096 if parameter_count(config) >= LARGE_FROM else 2048, shape.max_seq_len)
    draft.put("training.seq_len", seq_len)


def _is_folder(given: str) -> bool:
    """Return whether an option names a folder, here or at the sites."""
    is_nested = "/" in given and not re.fullmatch(HUB_NAME, given)
    return _is_explicit_path(given) or is_nested or os.path.exists(given)


def _choose_tokenizer(draft: Draft, given: str | None, default: str) -> list[str]:
    if given and _is_folder(given):
        return _use_tokenizer_folder(draft, given)
    name = given or default
    if given:
        use_tokenizer(draft, name, None)
        if name.startswith("bundled:"):
            return []
    elif name == TOKENIZERS["llama3"]:
        draft.remarks.append(
            f"Tokenizer: {name} is gated, so request access on Hugging Face, or give --tokenizer."
        )
    draft.put("model.hf_assets_path", _site_folder(name), "the tokenizer")
    draft.put("model.hf_assets_repo", name, "`data prepare` downloads it")
    return []


def _use_tokenizer_folder(draft: Draft, given: str) -> list[str]:
    """Set a tokenizer's path, and the size of the vocabulary if this machine has the tokenizer too."""
    path = written_path(given)
    local = local_path(given)
    if os.path.basename(path) in VOCABULARY_FILES:
        path = os.path.dirname(path) or "."
    commands = []
    if os.path.exists(local):
        use_tokenizer(draft, local, None)
        commands.append(_copy_here(path))
    else:
        draft.remarks.append(
            f"Tokenizer: {given} is not on this machine, so the model keeps its own vocabulary size. Set "
            "model.vocab_size in the file to the tokenizer's."
        )
    draft.put("model.hf_assets_path", path, "the tokenizer")
    return commands


def _use_config(draft: Draft, given: str, tokenizer: str | None) -> list[str]:
    """Train the model of a Hugging Face config from scratch, by default with the tokenizer that comes with it."""
    shape = model.use_shape(draft, given)
    name = tokenizer or model.tokenizer_beside(given)
    if name is None:
        raise UserError(f"--tokenizer: is needed, because {given} comes without one")
    copies = _choose_tokenizer(draft, name, name)
    if not tokenizer:
        model.keep_vocabulary(draft, shape)
    return copies


def _use_repository(draft: Draft, name: str) -> list[str]:
    """Continue a model of the Hugging Face Hub, which each site downloads."""
    folder = _site_folder(name)
    _continue_model(draft, model.shape_settings(name), folder)
    draft.put("model.hf_assets_repo", name, "`data prepare` downloads it")
    return []


def _use_folder(draft: Draft, given: str, config_file: str | None) -> list[str]:
    """Continue the model in a folder. If only the sites have it, ``config_file`` gives its shape."""
    path = written_path(given)
    if config_file:
        try:
            shape = hf_config.model_settings(Path(os.path.expanduser(config_file)))
        except UserError as error:
            raise UserError(f"--hf-config: {error}") from error
        _continue_model(draft, shape, path)
        return []
    local = local_path(given)
    if not os.path.isdir(local):
        raise UserError(
            f"--model: there is no folder {given!r} on this machine; if only the sites have it, copy its "
            f"{hf_config.FILE} here, and add --hf-config {hf_config.FILE}"
        )
    shape = model.shape_settings(local)
    model.require_weights(local, given)
    _continue_model(draft, shape, path)
    return [_copy_here(path)]


def _continue_model(draft: Draft, shape: dict[str, Any], path: str) -> None:
    """Write the shape into the file, because the hub reads that file too, and has no copy of the model."""
    for key, value in shape.items():
        draft.put(key, value)
    draft.put("model.hf_assets_path", path, "the tokenizer")
    draft.put("checkpoint.initial_load_path", path, "the weights")
    draft.put("checkpoint.initial_load_in_hf", True)


def _site_folder(repository: str) -> str:
    return f"assets/hf/{repository.partition('/')[2]}"


def _copy_here(folder: str) -> str:
    return f"# Copy the folder {folder} to the same path at the site."


def _is_explicit_path(given: str) -> bool:
    """Return whether the text can only be a path, and not a flavor or a name on the Hugging Face Hub."""
    return given.startswith(("/", "~", "./", "../")) or "$" in given
