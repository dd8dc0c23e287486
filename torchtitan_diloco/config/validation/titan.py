"""Settings that TorchTitan 0.3 supports and later versions do not."""

import json
import re
from collections.abc import Iterator

from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.ranges import TRANSFORMERS, is_user_base
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import INSTALL_05, V04, V05, needs_03, require_supported_pair

# JOINED titan

_REMOVED_VALUES = {
    "activation_checkpoint.mode": ("memory_budget",),
    "comm.mode": ("local_tensor", "torchcomms"),
    "parallelism.expert_parallel_comm_backend": ("minimal_async_ep",),
    "parallelism.spmd_backend": ("partial_dtensor", "full_dtensor"),
}
_REMOVED_KEYS = (
    "activation_checkpoint.debug",
    "activation_checkpoint.memory_budget",
    "activation_checkpoint.per_op_sac_",
    "activation_checkpoint.visualize_",
    "compile.backend",
    "parallelism.context_parallel_ptrr_mask_key",
)
"""Prefixes of the keys that must keep their defaults."""


def require_supported(config: RunConfig) -> None:
    """Raise UserError, with a line per setting, if the installed TorchTitan cannot train this island."""
    require_supported_pair()
    if V04 and (
        problems := [*removed_models(config), *removed_settings(config), *unsupported_layouts(config)]
    ):
        raise UserError("\n".join(problems))


def removed_models(config: RunConfig) -> Iterator[str]:
    """Yield a message for each setting that names a model which 0.4 cannot build."""
    base, model = config.job.base, config.model
    if not is_user_base(base) and re.search("float8|minimal_async_ep|non_fused_qkv", base):
        yield needs_03(f'job.base = "{base}"', "choose another")
    elif model.flavor.startswith("debugmodel_non_fused_qkv"):
        yield needs_03(f'model.flavor = "{model.flavor}"', "choose another")
    if model.name == TRANSFORMERS and not V05:
        yield needs_03(f'model.hf_config with "{model.flavor}"', f"run `{INSTALL_05}`")
    for converter in model.converters:
        if converter.endswith("float8"):
            yield needs_03(f'model.converters = ["{converter}"]', "remove it")


def removed_settings(config: RunConfig) -> Iterator[str]:
    """Yield a message for each other setting that 0.4 cannot honour."""
    if config.model.name == TRANSFORMERS and config.compile.enable:
        yield needs_03("compile.enable with a model of transformers", "set it to false")
    default, p = RunConfig(), config.parallelism
    loaders = {
        "training.dataloader.": not config.data.sources,
        "validation.dataloader.": config.validation.enable,
    }
    removed = (*_REMOVED_KEYS, *(prefix for prefix, used in loaders.items() if used))
    for key in keys():
        value, usual = get(config, key), get(default, key)
        if value in _REMOVED_VALUES.get(key, ()) or (key.startswith(removed) and value != usual):
            remedy = "remove it" if usual is None else f"set it to {json.dumps(usual)}"
            yield needs_03(f"{key} = {json.dumps(value)}", remedy)
    if (backend := p.expert_parallel_comm_backend) in (
        "deepep",
        "hybridep",
    ) and p.expert_parallel_degree == 1:
        yield needs_03(
            f'parallelism.expert_parallel_comm_backend = "{backend}" with expert_parallel_degree = 1',
            'raise the degree or set it to "standard"',
        )
    shape = flavor_shape(config.model.name, config.model.flavor)
    if shape and shape.experts and p.expert_parallel_degree < p.tensor_parallel_degree:
        yield needs_03("parallelism.expert_parallel_degree below tensor_parallel_degree", "raise it")
    training = config.training
    if V05 and training.enable_cpu_offload and p.tensor_parallel_degree * p.context_parallel_degree > 1:
        yield needs_03("training.enable_cpu_offload with tensor or context parallelism", "set it to false")
    if V05 and (training.dtype, training.mixed_precision_param) == ("bfloat16", "float32"):
        yield needs_03(
            'training.dtype = "bfloat16" with mixed_precision_param = "float32"',
            'set training.dtype = "float32"',
        )


def unsupported_layouts(config: RunConfig) -> Iterator[str]:
    """Yield a message for each parallelism that TorchTitan 0.4 lacks for this model."""
    for name in ("pipeline_parallel_degree", "context_parallel_degree"):
        if config.model.name == "deepseek_v4" and getattr(config.parallelism, name) > 1:
            yield f'parallelism.{name}: TorchTitan does not support it for "deepseek_v4"; set it to 1'


# JOINED model
# Check the settings that depend on the inner optimizer.


def broken_muon(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each setting that Muon, or an optimizer of job.base, does not support."""
    if (name := config.optimizer.name) in ("Adam", "AdamW"):
        return
    sync, moments = config.semi_sync, "has no Adam moments"
    conflicts = {
        "semi_sync.merge.method": (sync.merge.method == "fisher", moments),
        "semi_sync.merge.rules": (any(group.method == "fisher" for group in sync.merge.rules), moments),
        **{f"semi_sync.optimizer_state.{name}": (True, moments) for name in sync.optimizer_state.periods},
        "optimizer.implementation": (config.optimizer.implementation == "fused_opt_states_bf16", moments),
    }
    for key, (conflict, why) in conflicts.items():
        if conflict:
            yield (
                (key, "optimizer.name"),
                f'conflicts with optimizer.name = "{name}", which {why}; change it or use "AdamW"',
            )


# JOINED cuda_graphs
# The settings with which an island runs without CUDA graphs, although its file or its job.base asks for them.


def graphs_off_note(config: RunConfig) -> str:
    """Return a note that names those settings, or "" if training.disable_cuda_graphs applies as it is."""
    obstacles = {
        # A replay would not call the hooks that average the gradients.
        'semi_sync.method = "sync"': config.semi_sync.traits.per_step,
        # A replay would not repeat FSDP's work on the host.
        "training.enable_cpu_offload": config.training.enable_cpu_offload,
        # The simulated accelerator cannot capture the kernels of these two, so no test covers them.
        "parallelism.context_parallel_degree": config.parallelism.context_parallel_degree > 1,
        "parallelism.expert_parallel_degree": config.parallelism.expert_parallel_degree > 1,
    }
    settings = [setting for setting, is_used in obstacles.items() if is_used]
    if config.training.disable_cuda_graphs or not settings:
        return ""
    return f"{' and '.join(settings)}: CUDA graphs are off, as if training.disable_cuda_graphs were true"
