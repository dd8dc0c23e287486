"""``torch.optim.Muon`` for sharded matrices and stacked experts."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz

from torchtitan_diloco.island.bfloat16 import Float32Products, cpu_has_bfloat16
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.matrix_owners import Matrix, MatrixOwners
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.outer.fragments import LAYER

logger = logging.getLogger(__name__)

_subgroups: dict[tuple[Any, tuple[int, ...]], Any] = {}
"""(default process group, ranks) -> their process group."""


class Muon(torch.optim.Muon):
    """Orthogonalizes each matrix on one rank. The update and the state equal those of PyTorch's Muon on whole matrices.

    On DTensors, PyTorch's Muon communicates in every product of the Newton-Schulz iteration. A 3-D parameter is a stack of
    matrices, which are orthogonalized separately.
    """

    def __init__(self, params: Iterable[Any], **options: Any) -> None:
        super().__init__([torch.empty(0, 0)], **options)  # the base class refuses stacks
        self.param_groups.clear()
        params = list(params)
        for group in params if isinstance(params[0], dict) else [{"params": params}]:
            self.add_param_group(group)
        self._plans: dict[tuple[int, ...], list[tuple[list[torch.Tensor], MatrixOwners]]] = {}
        self._products: Callable[[], AbstractContextManager[Any]] = nullcontext

    def emulate_bfloat16(self) -> None:
        """Orthogonalize with `Float32Products`."""
        self._products = Float32Products

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters. All ranks that share a parameter call this together."""
        with torch.enable_grad():
            loss = closure() if closure else None
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            key = tuple(map(id, parameters))
            if key not in self._plans:
                self._plans[key] = _plan(parameters, self.matrices)
            for members, owners in self._plans[key]:
                self._update(group, members, owners)
        return loss

    def matrices(self, parameter: torch.Tensor) -> list[torch.Tensor]:
        """Return the 2-D or 3-D tensors that a parameter consists of, for their shapes and sharding."""
        return [parameter]

    def views(self, parameter: torch.Tensor, shard: torch.Tensor) -> list[torch.Tensor]:
        """Split a local shard of the parameter, its gradient or its momentum into views, one for each of `matrices`."""
        return [shard]

    def _update(self, group: dict[str, Any], parameters: list[torch.Tensor], owners: MatrixOwners) -> None:
        lr, momentum = float(group["lr"]), group["momentum"]
        for parameter in parameters:
            if "momentum_buffer" not in self.state[parameter]:
                self.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        weights = [local_part(parameter) for parameter in parameters]
        gradients = [_local_gradient(parameter) for parameter in parameters]
        buffers = [local_part(self.state[parameter]["momentum_buffer"]) for parameter in parameters]
        torch._foreach_lerp_(buffers, gradients, 1 - momentum)
        weights, gradients, buffers = (
            [view for pair in zip(parameters, shards, strict=True) for view in self.views(*pair)]
            for shards in (weights, gradients, buffers)
        )

        def direction(matrix: Matrix) -> torch.Tensor:
            gradient, buffer = gradients[matrix.tensor][matrix.index], buffers[matrix.tensor][matrix.index]
            return gradient.lerp(buffer, momentum) if group["nesterov"] else buffer

        def orthogonalized(whole: torch.Tensor) -> torch.Tensor:
            with self._products():
                return _zeropower_via_newtonschulz(
                    whole, group["ns_coefficients"], group["ns_steps"], group["eps"]
                )

        for matrix, update in owners.map(orthogonalized, direction):
            weight = weights[matrix.tensor][matrix.index]
            rate = _adjust_lr(lr, group["adjust_lr_fn"], torch.Size(matrix.shape))
            # Round once, as fused AdamW does: the decay alone is too small to change a bfloat16 weight.
            wide = weight.to(torch.promote_types(weight.dtype, torch.float32))
            wide.mul_(1 - lr * group["weight_decay"]).add_(update.to(weight.device), alpha=-rate)
            weight.copy_(wide)


def choose_products(optimizers: Iterable[torch.optim.Optimizer], emulate: bool) -> None:
    """Apply debug.emulate_bfloat16, or suggest it, if Muon runs on a CPU without bfloat16 instructions."""
    on_cpu = [o for o in optimizers if isinstance(o, Muon) and o.param_groups[0]["params"][0].is_cpu]
    if not on_cpu or cpu_has_bfloat16():
        return
    if emulate:
        for optimizer in on_cpu:
            optimizer.emulate_bfloat16()
    else:
        logger.warning(
            "this CPU has no bfloat16 instructions; set debug.emulate_bfloat16 = true to speed up Muon"
        )


def split_group(group: dict[str, Any], dimensions: dict[str, int]) -> dict[str, dict[str, Any]]:
    """Split one of AdamW's parameter groups into one each for "Muon" and "AdamW", given each parameter's ``dimensions``."""
    muon = {
        "lr": group["lr"],
        "weight_decay": group["weight_decay"],
        "momentum": group["betas"][0],
        "adjust_lr_fn": "match_rms_adamw",  # lets both optimizers share one learning rate
    }
    members: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
    for name, parameter in zip(group["param_names"], group["params"], strict=True):
        members[_optimizer_for(name, dimensions[name])][name] = parameter
    return {
        optimizer: (muon if optimizer == "Muon" else group)
        | {"params": [*named.values()], "param_names": [*named]}
        for optimizer, named in members.items()
    }


def _optimizer_for(name: str, ndim: int) -> str:
    # The experts' weights and biases are stacked along a first dimension.
    matrices = "experts" in name if ndim == 3 else ndim == 2
    return "Muon" if matrices and LAYER.search(name) and "bias" not in name.rpartition(".")[2] else "AdamW"


def _local_gradient(parameter: torch.Tensor) -> torch.Tensor:
    gradient: Any = parameter.grad
    if isinstance(parameter, DTensor) and gradient.placements != parameter.placements:
        gradient = gradient.redistribute(placements=parameter.placements)
    return local_part(gradient)


def _plan(
    parameters: list[torch.Tensor], matrices: Callable[[torch.Tensor], list[torch.Tensor]]
) -> list[tuple[list[torch.Tensor], MatrixOwners]]:
    """Group the parameters by the ranks that share them, and assign owners within each group."""
    shared: dict[tuple[int, ...], list[torch.Tensor]] = defaultdict(list)
    for parameter in parameters:
        shared[_ranks_of(parameter)].append(parameter)
    return [
        (
            members,
            MatrixOwners(
                [part for member in members for part in matrices(member)], _group_of(ranks), torch.bfloat16
            ),
        )
        for ranks, members in shared.items()
    ]


def create_stage_groups(optimizers: Iterable[torch.optim.Optimizer], island: IslandGroup) -> None:
    """Create the process groups of all pipeline stages. Call on all ranks, including those without Muon.

    PyTorch 2.16 splits each new NCCL group from the default one, and all ranks must take part in that. A stage that created
    its group alone would wait forever for a stage that has no matrices.
    """
    groups = (
        group for optimizer in optimizers if isinstance(optimizer, Muon) for group in optimizer.param_groups
    )
    own = {_ranks_of(parameter) for group in groups for parameter in group["params"]}
    for ranks in sorted(set().union(*island.all_gather(own))):
        if 1 < len(ranks) < island.size:
            _subgroups[dist.group.WORLD, ranks] = dist.new_group(list(ranks))


def _ranks_of(parameter: torch.Tensor) -> tuple[int, ...]:
    return (
        tuple(sorted(parameter.device_mesh.mesh.flatten().tolist())) if isinstance(parameter, DTensor) else ()
    )


def _group_of(ranks: tuple[int, ...]) -> dist.ProcessGroup | None:
    if len(ranks) <= 1:
        return None
    if len(ranks) == dist.get_world_size():
        return dist.group.WORLD
    key = dist.group.WORLD, ranks
    if key not in _subgroups:  # without `create_stage_groups`, every rank must get here equally often
        _subgroups[key] = dist.new_group(list(ranks), use_local_synchronization=True)
    group: dist.ProcessGroup = _subgroups[key]
    return group
