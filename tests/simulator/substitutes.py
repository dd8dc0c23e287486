"""What is replaced on the simulator: FlexAttention (Triton), Philox initialization, CUDA graphs and TorchFT's NCCL group."""

import sys
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from tests.helpers.device_plugins import patch_after_import
from tests.simulator import graphs


def _attention_and_initialization(cpu: Any) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("torchtitan.") and "create_attention_mask" in vars(module):
            module.create_attention_mask = partial(cpu.device.create_boolean_mask, device="sim")

    def adapt_config(config: Any, user_set: Any = ()) -> None:
        cpu.adapt.kernels.substitute_kernels(config)
        cpu.adapt.make_init_independent_of_sharding(config.model_spec)

    cpu.adapt_config = adapt_config


class _Masks(NamedTuple):
    masks: list[torch.Tensor]


def _masks_of_one_shape(kernels: Any) -> None:
    """Make one mask for a flat microbatch. Like a BlockMask, and unlike the CPU's masks, a graph can take it."""
    build = kernels.DocumentMasks
    kernels.DocumentMasks = lambda positions, length: _Masks(build(positions, len(positions)).masks)


def _no_philox(random: Any) -> None:
    random.is_rng_supported_mesh = lambda mesh: False


def _nccl_group(torchft: Any) -> None:
    class SimulatedGroup(torchft.ProcessGroupWrapper):
        def _create_pg(self, store: dist.Store, rank: int, size: int) -> dist.ProcessGroup:
            group, kind = dist.ProcessGroup(store, rank, size), dist.ProcessGroup.BackendType.CUSTOM
            group._set_default_backend(kind)
            group._register_backend(
                torch.device("sim"), kind, torch.sim.backend(store, rank, size, self._timeout)
            )
            return group

    torchft.ProcessGroupNCCL = SimulatedGroup


PATCHES = {
    "torch.distributed.tensor._random": _no_philox,
    "torchtitan_diloco.titan.cpu": _attention_and_initialization,
    "torchtitan_diloco.titan.cpu.kernels": _masks_of_one_shape,
    "torchtitan.distributed.cudagraph": graphs.present_as_cuda,
    "torchtitan.distributed.cuda_graph": graphs.present_as_cuda,  # TorchTitan 0.4
    "torchtitan.distributed.accelerator_graph": graphs.present_as_cuda,  # TorchTitan 0.5
    "torchft.process_group": _nccl_group,
}


def install() -> None:
    patch_after_import(PATCHES)
