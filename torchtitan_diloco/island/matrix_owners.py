"""Apply a function to whole matrices that are sharded over ranks, each on one owner rank.

Works for FSDP, HSDP, tensor and expert parallelism alike, because each rank only states which box it holds.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from torchtitan_diloco.island.sharding import Box, box_of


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
        self._group, self._dtype = group, dtype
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
