"""Check an island's settings against what its trainer supports.

Later versions of TorchTitan lack some settings of 0.3, some optimizers have no Adam moments, and some settings rule out
CUDA graphs.
"""

import json
import re
from collections.abc import Iterator

from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS, is_user_base
from torchtitan_diloco.config.validation.errors import Broken
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import INSTALL_05, TITAN_03, TITAN_04, needs_03, require_supported_pair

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
    if TITAN_03:
        return
    problems = [*removed_models(config), *_removed_settings(config), *_unsupported_layouts(config)]
    if problems:
        raise UserError("\n".join(problems))


def removed_models(config: RunConfig) -> Iterator[str]:
    """Yield a message for each setting that names a model which only TorchTitan 0.3 can build."""
    base = config.job.base
    model = config.model
    if not is_user_base(base) and re.search("float8|minimal_async_ep|non_fused_qkv", base):
        yield needs_03(f'job.base = "{base}"', "choose another")
    elif model.flavor.startswith("debugmodel_non_fused_qkv"):
        yield needs_03(f'model.flavor = "{model.flavor}"', "choose another")
    if model.name == TRANSFORMERS and TITAN_04:
        yield needs_03(f'model.hf_config with "{model.flavor}"', f"run `{INSTALL_05}`")
    for converter in model.converters:
        if converter.endswith("float8"):
            yield needs_03(f'model.converters = ["{converter}"]', "remove it")


def _removed_settings(config: RunConfig) -> Iterator[str]:
    """Yield a message for each other setting that only TorchTitan 0.3 can honour."""
    if config.model.name == TRANSFORMERS and config.compile.enable:
        yield needs_03("compile.enable with a model of transformers", "set it to false")
    default = RunConfig()
    degrees = config.parallelism
    loaders = {
        "training.dataloader.": not config.data.sources,
        "validation.dataloader.": config.validation.enable,
    }
    removed = (*_REMOVED_KEYS, *(prefix for prefix, used in loaders.items() if used))
    for key in keys():
        value = get(config, key)
        usual = get(default, key)
        if value in _REMOVED_VALUES.get(key, ()) or (key.startswith(removed) and value != usual):
            remedy = "remove it" if usual is None else f"set it to {json.dumps(usual)}"
            yield needs_03(f"{key} = {json.dumps(value)}", remedy)
    backend = degrees.expert_parallel_comm_backend
    if backend in ("deepep", "hybridep") and degrees.expert_parallel_degree == 1:
        yield needs_03(
            f'parallelism.expert_parallel_comm_backend = "{backend}" with expert_parallel_degree = 1',
            'raise the degree or set it to "standard"',
        )
    shape = flavor_shape(config.model.name, config.model.flavor)
    if shape and shape.experts and degrees.expert_parallel_degree < degrees.tensor_parallel_degree:
        yield needs_03("parallelism.expert_parallel_degree below tensor_parallel_degree", "raise it")
    training = config.training
    if (
        not TITAN_04
        and training.enable_cpu_offload
        and degrees.tensor_parallel_degree * degrees.context_parallel_degree > 1
    ):
        yield needs_03("training.enable_cpu_offload with tensor or context parallelism", "set it to false")
    if not TITAN_04 and (training.dtype, training.mixed_precision_param) == ("bfloat16", "float32"):
        yield needs_03(
            'training.dtype = "bfloat16" with mixed_precision_param = "float32"',
            'set training.dtype = "float32"',
        )


def _unsupported_layouts(config: RunConfig) -> Iterator[str]:
    """Yield a message for each parallelism that TorchTitan lacks for this model."""
    for name in ("pipeline_parallel_degree", "context_parallel_degree"):
        if config.model.name == "deepseek_v4" and getattr(config.parallelism, name) > 1:
            yield f'parallelism.{name}: TorchTitan does not support it for "deepseek_v4"; set it to 1'


def broken_muon(config: RunConfig) -> Iterator[Broken]:
    """Yield (keys, message) for each setting that Muon, or an optimizer of job.base, does not support."""
    name = config.optimizer.name
    if name in ("Adam", "AdamW"):
        return
    sync = config.semi_sync
    moments = "has no Adam moments"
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


def graphs_off_note(config: RunConfig) -> str:
    """Return a note on the settings that turn CUDA graphs off although the file or job.base asks for them, or ""."""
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
