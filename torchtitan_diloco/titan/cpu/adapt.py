"""Adapt a TorchTitan trainer configuration and the built model to the CPU."""

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from torchtitan.distributed.spmd_types import set_current_spmd_mesh

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.tensors import modules_of_type
from torchtitan_diloco.titan.api import ModelSpec, Module, Trainer
from torchtitan_diloco.titan.cpu.device import accelerator_present
from torchtitan_diloco.titan.model.registry import comm_backend
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan_diloco.titan.v03 import kernels
else:
    from torchtitan_diloco.titan.cpu import kernels  # type: ignore[no-redef]

logger = logging.getLogger(__name__)

_BFLOAT16_ONLY = ("gpt_oss", "muse_spark")
"""Models with casts to bfloat16, whose results torch refuses to combine with float32 on a CPU."""

_NEEDS_ACCELERATOR = {
    "memory snapshot": "profiling.enable_memory_snapshot records accelerator memory: set it to false on a CPU",
    "cycle reports": "training.gc_debug reports reference cycles of CUDA tensors: set it to false on a CPU",
    "context parallelism": (
        "parallelism.context_parallel_degree: context parallelism needs an accelerator: set it to 1 on a CPU"
    ),
    "symmetric memory": "parallelism.enable_fsdp_symm_mem needs CUDA devices: set it to false on a CPU",
    "async TP": "parallelism.enable_async_tensor_parallel needs CUDA devices: set it to false on a CPU",
    "bfloat16 moments": 'optimizer.implementation = "fused_opt_states_bf16" needs CUDA devices: use "fused" on a CPU',
    "DistMuon": 'optimizer.name = "DistMuon" needs one CUDA device per process: use "AdamW" or "Adam" on a CPU',
    "quantization": "model.converters: low-precision formats need an accelerator: remove the quantize converters on a CPU",
    "own attention": "job.base: its own attention kernel needs an accelerator: use TorchTitan's on a CPU",
    "attention window": "model.flavor: its attention window needs an accelerator: choose another flavor on a CPU",
}


def adapt_config(config: Trainer.Config, user_set: Collection[str] = ()) -> bool:
    """Change ``config``, in place, so that TorchTitan's trainer runs it on the CPU. Calling it again, with
    the same ``user_set``, changes nothing.

    Attention becomes ``kernels.DocSDPA``; initial weights become independent of the sharding; CUDA graphs, CPU offload
    and pinned memory go off; mixed precision becomes float32, unless ``user_set`` holds
    "training.mixed_precision_param": then bfloat16 stays, with a warning.

    Args:
        config: Trainer configuration with its ``model_spec`` set.
        user_set: Dotted keys of the TOML dialect that the user wrote, as opposed to defaults.

    Returns:
        True if ``config`` is now one for the CPU, False (and untouched) where an accelerator is present.

    Raises:
        UserError: Settings that only an accelerator can honour, one line each; ``config`` is untouched.
    """
    if accelerator_present():
        return False
    if config.model_spec is not None and config.model_spec.name in _BFLOAT16_ONLY:
        user_set = {*user_set, "training.mixed_precision_param"}
    problems = list(_unavailable(config, user_set))
    if problems:
        raise UserError("\n".join(problems))
    kernels.substitute_kernels(config)
    make_init_independent_of_sharding(config.model_spec)
    training = config.training
    validation_loader = getattr(config.validator, "dataloader", None)
    _force(training, "training.disable_cuda_graphs", True, user_set)
    _force(training, "training.enable_cpu_offload", False, user_set)
    _force(config.dataloader, "training.dataloader.pin_memory", False, user_set)
    _force(validation_loader, "validation.dataloader.pin_memory", False, user_set)
    _choose_precision(training, user_set)
    return True


def _force(section: object, key: str, value: bool, user_set: Collection[str]) -> None:
    """Give a switch the only value that a CPU allows, if ``section`` has it. Say so if the user has set the other one."""
    name = key.rpartition(".")[2]
    if bool(getattr(section, name, value)) != value:
        setattr(section, name, value)
        if key in user_set:
            logger.warning("%s: has no effect on a CPU", key)


def adapt_model(model_parts: Collection[nn.Module]) -> None:
    """Make FSDP reduce by plain sums; call it once the trainer is built. Does nothing where an accelerator is present.

    TorchTitan sets a gradient divide factor of 1, which FSDP turns into ``ReduceOp.PREMUL_SUM``; gloo has none.
    """
    if accelerator_present():
        return
    for module in modules_of_type(model_parts, FSDPModule):
        module.set_force_sum_reduction_for_comms(True)


def _keeps_bfloat16(training: Any, user_set: Collection[str]) -> bool:
    return training.mixed_precision_param != "float32" and "training.mixed_precision_param" in user_set


def _choose_precision(training: Any, user_set: Collection[str]) -> None:
    if not _keeps_bfloat16(training, user_set):
        training.mixed_precision_param = "float32"
    else:
        logger.warning(
            'training.mixed_precision_param = %r on a CPU is about 13 times slower than "float32"',
            training.mixed_precision_param,
        )


def _unavailable(config: Trainer.Config, user_set: Collection[str]) -> Iterator[str]:
    """Yield an error message, with the TOML key, for each setting that the CPU does not support."""
    assert config.model_spec is not None, "adapt_config needs a configuration whose model_spec is set"
    checkpoint = config.checkpoint
    if checkpoint.enable and getattr(checkpoint, "async_mode", "disabled") == "async_with_pinned_mem":
        yield (
            'checkpoint.async_mode = "async_with_pinned_mem" needs an accelerator: use "async" or "disabled" on a CPU'
        )
    yield from (
        _NEEDS_ACCELERATOR[name] for name, used in kernels.accelerator_features(config).items() if used
    )
    if comm_backend(config.model_spec) != "standard":
        yield 'parallelism.expert_parallel_comm_backend needs CUDA devices: use "standard" on a CPU'
    if (name := config.model_spec.name) in _BFLOAT16_ONLY and not _keeps_bfloat16(config.training, user_set):
        yield f'training.mixed_precision_param: {name} trains on a CPU in "bfloat16" only: set it to "bfloat16"'


class WholeTensorInit:
    """Runs an initialiser of TorchTitan's ``param_init`` on the whole tensor and keeps this rank's shard of it.

    DTensor's random operators know CUDA-like devices only. On the CPU each rank would fill its own shard from the same
    generator state, so that FSDP over two ranks gives a matrix whose second half repeats the first.

    Here all ranks start from one seed and draw the same numbers, hence get the shards of the tensor a single rank
    would have. Costs one all-gather and one whole tensor in memory per parameter, once.
    """

    def __init__(self, init: Callable[[torch.Tensor], object]) -> None:
        self.init = init

    def __repr__(self) -> str:
        return f"WholeTensorInit({self.init!r})"

    def __call__(self, param: torch.Tensor) -> None:
        if not isinstance(param, DTensor):
            self.init(param)
            return
        # Starts from the present values, since an initialiser may skip a parameter or change a part of it only.
        whole = param.full_tensor().detach()
        # Within a mesh, the initialisers of later versions take a plain tensor for a tensor-parallel shard.
        with nullcontext() if TITAN_03 else set_current_spmd_mesh(None):
            self.init(whole)
        # src_data_rank=None: cut the local copy, send nothing.
        param.copy_(distribute_tensor(whole, param.device_mesh, param.placements, src_data_rank=None))


def make_init_independent_of_sharding(spec: ModelSpec) -> None:
    """Wrap every initialiser in the model configuration, in place, with :class:`WholeTensorInit`."""
    for _, module, _, _ in spec.traverse(Module.Config, recurse=True):
        if module.param_init is not None:
            # A new dictionary: upstream shares one between modules, and between flavors.
            module.param_init = {
                name: init if isinstance(init, WholeTensorInit) else WholeTensorInit(init)
                for name, init in module.param_init.items()
            }
