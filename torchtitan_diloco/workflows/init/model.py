"""Let a draft continue a pretrained Hugging Face model, and fit that model to the memory of this machine."""

import math
import os
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.fields import put
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.shape import Shape
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS, HUB_NAME, download
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import SETTING
from torchtitan_diloco.titan.checkpoint.initial_tensors import (
    Shapes,
    Wanted,
    match_safetensors,
    require_numbered_shards,
    unquantized_release,
)
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.check.model import blank_model, saved_tensors
from torchtitan_diloco.workflows.check.warm_start import hf_tensors
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import gpu_memory, hub_memory, node_memory, tensor_memory
from torchtitan_diloco.workflows.run.command import visible_gpus

LR_TIMES_WIDTH = 0.03
"""A cautious rule of thumb for tiny batches: 5e-5 at a width of 576, and 7e-6 at 4096."""

PARAMETERS_PER_FRAGMENT = 2e7


def use_pretrained(draft: Draft, given: str) -> str:
    """Set the shape, the weights and the learning rate, and return the model's folder. Raises UserError."""
    shape = hf_config.shape_in(shape_settings(given))
    folder = os.path.expanduser(given)
    if not os.path.isdir(folder):  # only now, since the weights are large
        folder = download(given, [hf_config.FILE, *ASSETS, "model*.safetensors*"], "--model")
    require_weights(folder, given)
    draft.put("model", {})
    draft.put("model.hf_config", as_written(folder), "the shape")
    draft.put("checkpoint.enable", True)
    draft.put("checkpoint.keep_latest_k", 2)
    _load_weights(draft, folder, shape.dim)
    draft.put("training.seq_len", min(draft.get("training.seq_len"), shape.max_seq_len))
    draft.remarks.append(
        f"Model: {given} with all {shape.n_layers} layers, at a learning rate of {draft.get('optimizer.lr'):g}."
    )
    return folder


def use_shape(draft: Draft, given: str) -> Shape:
    """Train the model of a Hugging Face config from scratch. The file gets the shape, so that it needs no other."""
    settings = shape_settings(given, "--hf-config")
    draft.put("model", {})
    for key, value in settings.items():
        draft.put(key, value)
    draft.remarks.append(f"Model: the shape of {given}, with random weights.")
    return hf_config.shape_in(settings)


def keep_vocabulary(draft: Draft, shape: Shape) -> None:
    """Undo the fit to the tokenizer's size. A config pads the vocabulary of its own tokenizer on purpose."""
    draft.put("model.vocab_size", max(shape.vocab_size, draft.get("model.vocab_size", 0)))


def tokenizer_beside(config: str) -> str | None:
    """Return the folder or the Hub name of the tokenizer that comes with a Hugging Face config, if any."""
    path = Path(os.path.expanduser(config))
    if not path.exists():
        return config
    folder = Path(config) if path.is_dir() else Path(config).parent
    return os.path.join(".", folder) if (folder.expanduser() / "tokenizer.json").is_file() else None


def shape_settings(given: str, flag: str = "--model") -> dict[str, Any]:
    """Return the [model] settings of a folder or a Hub name, without fetching the weights. Raises UserError."""
    folder = os.path.expanduser(given)
    is_file = flag != "--model" and folder.endswith(".json")
    is_on_hub = not (is_file or os.path.isdir(folder))
    if is_on_hub:
        if not re.fullmatch(HUB_NAME, given):
            raise UserError(
                f"{flag}: there is no folder {given!r}; give a model's folder, or its Hub name as OWNER/NAME"
            )
        folder = download(given, [hf_config.FILE], flag)
    try:
        if is_on_hub and "quantization_config" in hf_config.read(Path(folder, hf_config.FILE)):
            raise UserError(f"{given} is quantized; {unquantized_release(given)}")
        settings = hf_config.model_settings(Path(folder))
        _built_tensors(settings)  # refuses an architecture before its weights are downloaded
        return settings
    except UserError as error:
        raise UserError(f"{flag}: {error}") from error


def require_weights(folder: str, given: str) -> None:
    """Raise UserError if the job would refuse the weights in a model's folder."""
    if not any(Path(folder).glob("*.safetensors")):
        raise UserError(
            f"--model: {given} has no safetensors weights; save it again with transformers' save_pretrained"
        )
    try:
        settings = hf_config.model_settings(Path(folder))
        tensors = _built_tensors(settings) or hf_tensors(hf_config.shape_in(settings))
        match_safetensors(Path(folder), Wanted(shapes=tensors))
        require_numbered_shards(Path(folder))
    except UserError as error:
        raise UserError(f"--model: {str(error).removeprefix(f'{SETTING}: ')}") from error


def _built_tensors(settings: dict[str, Any]) -> Shapes:
    """Return the tensors of a model of ``transformers``, and none for a Llama or Qwen3. Raises UserError."""
    if "model.hf_fields" not in settings:
        return {}
    config = RunConfig()
    for key, value in settings.items():
        put(config, key, value)
    return saved_tensors(blank_model(config))


def _load_weights(draft: Draft, folder: str, width: int) -> None:
    """Start from the weights in a folder, at a learning rate that suits their hidden size."""
    draft.put("checkpoint.initial_load_path", as_written(folder), "the weights")
    draft.put("checkpoint.initial_load_in_hf", True)
    draft.put(
        "optimizer.lr", float(f"{LR_TIMES_WIDTH / width:.0e}"), "low, to keep what the model has learned"
    )


def choose_fragments(draft: Draft) -> None:
    """Sync a large model in fragments, because a sync has three buffers of its fragment's size. Raises UserError."""
    configs = island_configs(_load(draft))
    sync = configs[0].semi_sync
    shortest_interval = min(config.island.own_sync_every or sync.sync_every for config in configs)
    fragments = min(shortest_interval, math.ceil(parameter_count(configs[0]) / PARAMETERS_PER_FRAGMENT))
    if sync.traits.shared_anchor and fragments > sync.fragments:
        draft.put("semi_sync.fragments", fragments, "syncing the model in parts takes less memory")


def remark_on_memory(draft: Draft) -> None:
    """Give the estimate of `plan` for islands of one rank, and warn if the host has less. Raises UserError."""
    run = _load(draft)
    config = island_configs(run)[0]
    islands = run.semi_sync.num_islands
    parameters = parameter_count(config)
    has_gpus = bool(visible_gpus(os.environ).names)
    island = sum(node_memory(config, parameters, nodes=1, ranks=1, gpus=has_gpus).values())
    if has_gpus:
        on_gpu = sum(gpu_memory(config, parameters, world=1).values())
        draft.remarks.append(f"GPUs: each of the {islands} islands needs about {size(on_gpu)} of GPU memory.")
    else:
        island += sum(tensor_memory(config, parameters, world=1).values())
    needed = islands * island + sum(hub_memory(config, parameters).values())
    total = psutil.virtual_memory().total
    if needed > total:
        draft.remarks.append(
            f"warning: the {islands} islands need about {size(needed)} of memory, but this machine has {size(total)}; "
            "choose a smaller --model, try its first layers with model.n_layers, or train on clusters with --sites"
        )


def _load(draft: Draft) -> RunConfig:
    with TemporaryDirectory() as folder:
        return draft.load(Path(folder, "draft.toml")).config
