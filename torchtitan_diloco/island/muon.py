"""``torch.optim.Muon`` for sharded matrices and stacked experts.

Each matrix is gathered on one owner rank and orthogonalized there. That works for FSDP, HSDP, tensor and expert
parallelism alike, because each rank only states which box it holds.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.optim._muon import _adjust_lr, _zeropower_via_newtonschulz
from torch.overrides import TorchFunctionMode

from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.island.sharding import Box, box_of
from torchtitan_diloco.outer.fragments import LAYER

logger = logging.getLogger(__name__)

_subgroups: dict[tuple[dist.ProcessGroup | None, tuple[int, ...]], Any] = {}
"""(default process group, ranks) -> their process group."""

_PRODUCTS = frozenset({"matmul", "__matmul__", "mm", "bmm", "addmm", "baddbmm"})


@dataclass(frozen=True, slots=True)
class Matrix:
    """A 2-D tensor, or one matrix of a 3-D stack of experts.

    Attributes:
        tensor: Position in the list of tensors.
        index: Selects the matrix in this rank's shard; empty for a 2-D tensor.
        boxes: The part that each rank holds, in rank order, without empty parts.
    """

    tensor: int
    index: tuple[int, ...]
    shape: tuple[int, ...]
    boxes: dict[int, Box]


@dataclass(frozen=True, slots=True)
class _Assignment:
    matrix: Matrix
    senders: frozenset[int]  # one of the replicas of each box


class MatrixOwners:
    """Assigns each matrix to one of the ranks that hold a part of it. All ranks of ``group`` call each method together.

    The work proceeds in rounds of two all-to-alls. A rank owns at most one matrix per round, which bounds its memory.

    Args:
        tensors: 2-D or 3-D tensors, in the same order on all ranks.
        group: The ranks of the tensors' meshes, or None if the tensors are local.
        dtype: The type in which matrices are sent and transformed.
    """

    def __init__(
        self, tensors: Sequence[torch.Tensor], group: dist.ProcessGroup | None, dtype: torch.dtype
    ) -> None:
        self._group = group
        self._dtype = dtype
        self._rank, self._size = (0, 1) if group is None else (group.rank(), group.size())
        # With CPU offload the shards are on the host, but the group carries device tensors.
        mesh = getattr(tensors[0], "device_mesh", None)
        self._device = tensors[0].device if mesh is None else torch.device(mesh.device_type)
        boxes = [[box_of(tensor) for tensor in tensors]] * self._size
        if group is not None:
            dist.all_gather_object(boxes, boxes[0], group=group)
        matrices = [
            matrix
            for number, tensor in enumerate(tensors)
            for matrix in self._split(number, tuple(tensor.shape), [held[number] for held in boxes])
        ]
        self._local = [matrix for matrix in matrices if [*matrix.boxes] == [self._rank]]
        self._rounds = _schedule([matrix for matrix in matrices if len(matrix.boxes) > 1])

    def _split(self, number: int, shape: tuple[int, ...], boxes: list[Box]) -> Iterator[Matrix]:
        held = {rank: box for rank, box in enumerate(boxes) if box.numel}
        if len(shape) == 2:
            yield Matrix(number, (), shape, held)
            return
        experts: dict[int, dict[int, Box]] = defaultdict(dict)
        for rank, box in held.items():
            for expert in range(box.offset[0], box.offset[0] + box.shape[0]):
                experts[expert][rank] = Box(box.offset[1:], box.shape[1:])
        for expert, parts in experts.items():
            yield Matrix(number, (expert - boxes[self._rank].offset[0],), shape[1:], parts)

    def map(
        self, function: Callable[[torch.Tensor], torch.Tensor], read: Callable[[Matrix], torch.Tensor]
    ) -> Iterator[tuple[Matrix, torch.Tensor]]:
        """Yield this rank's part of ``function(matrix)`` for each matrix of which it holds a part.

        Args:
            function: Keeps the shape and the dtype, and may overwrite its argument.
            read: Returns this rank's part of a matrix.
        """
        for matrix in self._local:
            yield matrix, function(read(matrix).to(self._device, self._dtype, copy=True))
        me = self._rank
        for owners in self._rounds:
            mine = owners.get(me)
            parts = self._all_to_all(
                {owner: read(one.matrix) for owner, one in owners.items() if me in one.senders},
                {rank: mine.matrix.boxes[rank] for rank in mine.senders} if mine else {},
            )
            if mine:
                whole = torch.empty(mine.matrix.shape, dtype=self._dtype, device=self._device)
                while parts:
                    rank, part = parts.popitem()
                    mine.matrix.boxes[rank].of(whole).copy_(part)
                whole = function(whole)
                parts = {rank: box.of(whole) for rank, box in mine.matrix.boxes.items()}
            held = {owner: one.matrix.boxes[me] for owner, one in owners.items() if me in one.matrix.boxes}
            for owner, part in self._all_to_all(parts, held).items():
                yield owners[owner].matrix, part

    def _all_to_all(
        self, parts: dict[int, torch.Tensor], expected: dict[int, Box]
    ) -> dict[int, torch.Tensor]:
        """Send ``parts`` and receive tensors of the ``expected`` shapes, both by rank."""
        out_sizes = [parts[rank].numel() if rank in parts else 0 for rank in range(self._size)]
        in_sizes = [expected[rank].numel if rank in expected else 0 for rank in range(self._size)]
        outgoing = torch.empty(sum(out_sizes), dtype=self._dtype, device=self._device)
        incoming = outgoing.new_empty(sum(in_sizes))
        slots = outgoing.split(out_sizes)
        for rank, part in parts.items():
            slots[rank].view(part.shape).copy_(part)
        dist.all_to_all_single(incoming, outgoing, in_sizes, out_sizes, group=self._group)
        received = incoming.split(in_sizes)
        return {rank: received[rank].view(box.shape) for rank, box in expected.items()}


def _schedule(matrices: list[Matrix]) -> list[dict[int, _Assignment]]:
    """Return each round's assignments by owner. A round lasts as long as its largest matrix, so similar sizes share one."""
    rounds: dict[int, dict[int, _Assignment]] = defaultdict(dict)
    owned: dict[int, int] = defaultdict(int)
    for matrix in sorted(matrices, key=lambda matrix: sorted(matrix.shape), reverse=True):
        owner = min(matrix.boxes, key=owned.__getitem__)
        nearest_last = sorted(matrix.boxes, key=lambda rank: -abs(rank - owner))
        senders = {matrix.boxes[rank]: rank for rank in nearest_last}
        rounds[owned[owner]][owner] = _Assignment(matrix, frozenset(senders.values()))
        owned[owner] += 1
    return [*rounds.values()]


@cache
def cpu_has_bfloat16() -> bool:
    return torch.backends.mkldnn.is_available() and bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())


class Float32Products(TorchFunctionMode):
    """Multiplies bfloat16 matrices on the CPU in float32, and rounds the result.

    Without bfloat16 instructions, PyTorch's own products are 10 to 25 times slower. They also accumulate in float32, so the
    results differ only by the order of the sums.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if func.__name__ in _PRODUCTS and args and all(map(_is_cpu_bfloat16, args)):
            return func(*(matrix.float() for matrix in args), **(kwargs or {})).bfloat16()
        return func(*args, **(kwargs or {}))


def _is_cpu_bfloat16(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cpu and value.dtype == torch.bfloat16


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
        self._products: Callable[[], AbstractContextManager[object]] = nullcontext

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
        lr = float(group["lr"])
        momentum = group["momentum"]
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
            gradient = gradients[matrix.tensor][matrix.index]
            buffer = buffers[matrix.tensor][matrix.index]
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
    plan = []
    for ranks, members in shared.items():
        tensors = [part for member in members for part in matrices(member)]
        plan.append((members, MatrixOwners(tensors, _group_of(ranks), torch.bfloat16)))
    return plan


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
