"""Map tensor shards to ranks, and move a fragment between those shards and the flat parts that the gateways hold.

The check that the shards cover each tensor exactly once uses only integer geometry, so it is testable without a process
group and fast for a thousand ranks.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import add
from typing import NamedTuple

import numpy as np
import torch
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.placement_types import _StridedShard

from torchtitan_diloco.island.group import Channel
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.outer.fragments import Fragment, Piece, TensorSpec
from torchtitan_diloco.outer.sharded import Extent

WINDOW = 64 << 20
"""Bytes that a gateway copies ahead for shards that are not contiguous in its part, as under tensor parallelism."""

TensorList = tuple[tuple[str, tuple[int, ...], torch.dtype], ...]
"""The name, global shape and dtype of each tensor of a rank."""


class UnsupportedLayout(Exception):
    """A tensor's sharding cannot be gathered. The message is meant to follow the tensor's name."""


@dataclass(frozen=True, slots=True)
class Box:
    """The part of a tensor that one rank holds: ``offset`` and ``shape`` per dimension, within the whole tensor."""

    offset: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def rows(self, start: int, stop: int) -> "Box | None":
        """The part of this box in rows ``start : stop`` of the whole tensor; None when there is none."""
        if not self.shape:
            return self
        first = max(start, self.offset[0])
        last = min(stop, self.offset[0] + self.shape[0])
        if first >= last:
            return None
        return Box((first, *self.offset[1:]), (last - first, *self.shape[1:]))

    def within(self, offset: int) -> "Box":
        """Return this box relative to row ``offset`` of the full tensor."""
        return Box((self.offset[0] - offset, *self.offset[1:]), self.shape) if self.shape else self

    def relative_to(self, outer: "Box") -> "Box":
        return Box(tuple(a - b for a, b in zip(self.offset, outer.offset, strict=True)), self.shape)

    def intersection(self, other: "Box") -> "Box":
        """Return the common box, which may be empty."""
        starts = tuple(map(max, self.offset, other.offset))
        stops = map(min, map(add, self.offset, self.shape), map(add, other.offset, other.shape))
        return Box(starts, tuple(max(0, stop - start) for start, stop in zip(starts, stops, strict=True)))

    def of(self, whole: torch.Tensor) -> torch.Tensor:
        """This box of the whole tensor, as a view."""
        if whole.shape == self.shape:
            return whole
        index = tuple(slice(o, o + s) for o, s in zip(self.offset, self.shape, strict=True))
        return whole[index] if index else whole


def boxes_of_range(shape: Sequence[int], start: int, stop: int) -> Iterator[Box]:
    """Split elements ``start : stop`` of a flattened tensor into consecutive boxes: whole rows and partial ones."""
    if not shape:
        yield from [Box((), ())] * (stop - start)
        return
    width = math.prod(shape[1:])
    while start < stop:
        row, column = divmod(start, width)
        if rows := 0 if column else (stop - start) // width:
            yield Box((row, *[0] * len(shape[1:])), (rows, *shape[1:]))
        else:
            for box in boxes_of_range(shape[1:], column, min(width, stop - row * width)):
                yield Box((row, *box.offset), (1, *box.shape))
        start = (row + max(rows, 1)) * width


def box_of(tensor: torch.Tensor) -> Box:
    """Return this rank's box. Raises UnsupportedLayout if the shard is not a box or torch cannot locate it."""
    if not isinstance(tensor, DTensor):
        return Box((0,) * tensor.dim(), tuple(tensor.shape))
    mesh, placements = tensor.device_mesh, tensor.placements
    refuse_placements(tuple(tensor.shape), tuple(mesh.shape), placements)
    shape, offset = compute_local_shape_and_global_offset(tensor.shape, mesh, placements)
    held = tuple(tensor.to_local().shape)
    if tuple(shape) != held:
        raise UnsupportedLayout(
            f"holds {held} on a rank where its placements {placements} imply {tuple(shape)}"
        )
    return Box(tuple(offset), held)


def refuse_placements(shape: Sequence[int], mesh: Sequence[int], placements: Sequence[object]) -> None:
    """Raises UnsupportedLayout for placements whose boxes torch gets wrong, or that are not boxes.

    A strided shard (FSDP over tensor parallelism) means "split by the mesh dimensions to my right first". Torch counts
    its elements from left to right, which names the same ones only where every split is even.
    """
    for placement in placements:
        if not isinstance(placement, Replicate | Shard | _StridedShard) or isinstance(placement, Partial):
            raise UnsupportedLayout(f"is placed as {placement}")
    for dim, size in enumerate(shape):
        on_dim = [(p, n) for p, n in zip(placements, mesh, strict=True) if getattr(p, "dim", None) == dim]
        parts = math.prod(n for _, n in on_dim)
        if any(isinstance(p, _StridedShard) and n > 1 for p, n in on_dim) and size % parts:
            raise UnsupportedLayout(
                f"has {size} elements in dimension {dim}, which {parts} ranks cannot share evenly"
            )


Holdings = Mapping[str, tuple[tuple[int, ...], torch.dtype, Box]]
"""By name: shape of the whole tensor, dtype, and the box that a rank holds."""


@dataclass(frozen=True, slots=True)
class Report:
    """Compact description of one rank's tensors, for the all-gather.

    ``boxes`` is 1-D int64 with each tensor's offset, then its shape. ``problems`` lists error messages.
    """

    tensors: TensorList
    boxes: np.ndarray
    problems: tuple[str, ...] = ()

    @classmethod
    def of(cls, holdings: Holdings, problems: Sequence[str] = ()) -> "Report":
        tensors = tuple((name, shape, dtype) for name, (shape, dtype, _) in holdings.items())
        numbers = [n for _, _, box in holdings.values() for n in (*box.offset, *box.shape)]
        return cls(tensors, np.array(numbers, dtype=np.int64), tuple(problems))

    def box_table(self) -> dict[str, Box]:
        """The boxes by name."""
        table = {}
        column = 0
        for name, shape, _ in self.tensors:
            dims = len(shape)
            offset = self.boxes[column : column + dims]
            extent = self.boxes[column + dims : column + 2 * dims]
            table[name] = Box(tuple(offset.tolist()), tuple(extent.tolist()))
            column += 2 * dims
        return table


@dataclass(frozen=True, slots=True)
class Layout:
    """All ranks' holdings. Of ranks that hold the same box (replicas), the lowest one sends it.

    specs: every tensor of the island. senders: per rank, the names of the tensors whose box it sends. problems: why
    this layout cannot be exchanged, as messages (then there are no senders).
    """

    specs: dict[str, TensorSpec]
    senders: tuple[frozenset[str], ...]
    problems: tuple[str, ...]

    @classmethod
    def of(cls, reports: Sequence[Report]) -> "Layout":
        """The layout from every rank's report, in rank order."""
        problems = list(dict.fromkeys(problem for report in reports for problem in report.problems))
        specs: dict[str, TensorSpec] = {}
        senders: list[set[str]] = [set() for _ in reports]
        held: dict[str, list[tuple[np.ndarray, np.ndarray]]] = {}
        for ranks, stacked, tensors in _group_by_stage(reports):
            column = 0
            for name, shape, dtype in tensors:
                dims = len(shape)
                held.setdefault(name, []).append((ranks, stacked[:, column : column + 2 * dims]))
                column += 2 * dims
                spec = TensorSpec(name, shape, dtype)
                if specs.setdefault(name, spec) != spec:
                    problems.append(f"{name} is {specs[name].shape} on one rank and {shape} on another")
        if problems:
            return cls(specs, (), tuple(problems))
        for name, spec in specs.items():
            ranks = np.concatenate([ranks for ranks, _ in held[name]])
            order = np.argsort(ranks)
            boxes = np.concatenate([boxes for _, boxes in held[name]])[order]
            first = distinct(boxes)
            for rank in ranks[order][first].tolist():
                senders[rank].add(name)
            if not tiles(spec.shape, boxes[first]):
                problems.append(f"the shards of {name} {spec.shape} do not cover it exactly once")
        return cls(specs, () if problems else tuple(map(frozenset, senders)), tuple(problems))


def _group_by_stage(reports: Sequence[Report]) -> Iterator[tuple[np.ndarray, np.ndarray, TensorList]]:
    """(ranks, their boxes stacked, tensors) for each set of ranks that hold the same tensors (a pipeline stage)."""
    groups: dict[TensorList, list[int]] = {}
    for rank, report in enumerate(reports):
        groups.setdefault(report.tensors, []).append(rank)
    for tensors, ranks in groups.items():
        yield np.array(ranks), np.stack([reports[rank].boxes for rank in ranks]), tensors


def distinct(boxes: np.ndarray) -> np.ndarray:
    """Row numbers, ascending, of the first of each set of equal boxes; empty boxes are left out.

    boxes: int64 (n, 2 * dims), each row an offset and a shape.
    """
    dims = boxes.shape[1] // 2
    filled = np.flatnonzero((boxes[:, dims:] > 0).all(axis=1))
    if dims == 0:
        return filled[:1]
    _, first = np.unique(boxes[filled], axis=0, return_index=True)
    return filled[np.sort(first)]


def tiles(shape: Sequence[int], boxes: np.ndarray) -> bool:
    """Whether the boxes (int64, (n, 2 * dims), none empty) cover each element of ``shape`` exactly once.

    By the inclusion-exclusion of corners: the difference, in every dimension, of a box's indicator function is +1 or
    -1 at its 2^dims corners and 0 elsewhere, and a function is determined by its differences. So the corners of all
    boxes must add up to those of the whole. Sorting the corners is all the work: O(n log n), exact, in any dimension.
    """
    dims = len(shape)
    if math.prod(shape) == 0 or dims == 0 or len(boxes) == 0:
        return len(boxes) == (math.prod(shape) > 0)
    start = boxes[:, :dims]
    stop = boxes[:, :dims] + boxes[:, dims:]
    if (start < 0).any() or (stop > np.array(shape)).any():
        return False
    whole = np.array([[0] * dims + list(shape)], dtype=np.int64)
    places, signs = zip(_corners(shape, boxes), _corners(shape, whole), strict=True)
    _, place = np.unique(np.concatenate(places), return_inverse=True)
    weights = np.concatenate((signs[0], -signs[1]))
    return not np.bincount(place, weights=weights).any()


def _corners(shape: Sequence[int], boxes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The boxes' corners as positions in a grid of ``shape`` plus one, and their signs; both 1-D."""
    dims = len(shape)
    places = np.zeros((len(boxes), 1), dtype=np.int64)
    signs = np.ones((len(boxes), 1))
    for dim in range(dims):
        ends = np.stack((boxes[:, dim], boxes[:, dim] + boxes[:, dims + dim]), axis=1)  # (n, 2)
        places = (places[:, :, None] * (shape[dim] + 1) + ends[:, None, :]).reshape(len(boxes), -1)
        signs = (signs[:, :, None] * np.array([1.0, -1.0])).reshape(len(boxes), -1)
    return places.ravel(), signs.ravel()


class Block(NamedTuple):
    """A box of a piece that occupies the contiguous range ``place`` of a gateway's part."""

    piece: Piece
    box: Box
    place: slice


class Route:
    """One rank's messages for gathering or scattering a fragment. All ranks transfer concurrently.

    Args:
        parts: Each gateway's range of the fragment's values.
        boxes_of: Returns the box of each piece that a rank sends or receives.
    """

    def __init__(
        self,
        fragment: Fragment,
        parts: Sequence[Extent],
        rank: int,
        ranks: int,
        boxes_of: Callable[[int], Mapping[Piece, Box]],
    ) -> None:
        self._with_gateways: list[tuple[int, Piece, Box]] = []
        self._with_ranks: list[tuple[int, Block, Box]] = []
        for part in parts:
            boxes = {peer: boxes_of(peer) for peer in (range(ranks) if part.rank == rank else [rank])}
            for block in _blocks(fragment, part):
                for peer, held in boxes.items():
                    if block.piece not in held:
                        continue
                    common = block.box.intersection(held[block.piece])
                    if not common.numel:
                        continue
                    if peer == rank:
                        self._with_gateways.append(
                            (part.rank, block.piece, common.relative_to(held[block.piece]))
                        )
                    if part.rank == rank:
                        self._with_ranks.append((peer, block, common.relative_to(block.box)))

    def transfer(self, channel: Channel, shards: Shards, part: torch.Tensor | None, *, gather: bool) -> None:
        """Copy the shards into the gateways' parts, or the reverse. Only gateways need ``part``."""
        views = [(gateway, box.of(shards[piece])) for gateway, piece, box in self._with_gateways]
        own = (view for gateway, view in views if gateway == channel.rank)
        # Post all of these before waiting for anything, so that gateways cannot block each other.
        posted = [_Message(channel, peer, view, gather) for peer, view in views if peer != channel.rank]
        window: deque[_Message] = deque()
        copied = 0
        for peer, block, box in self._with_ranks:
            assert part is not None
            view = box.of(part[block.place].view(block.box.shape))
            if peer == channel.rank:
                target, source = (view, next(own)) if gather else (next(own), view)
                target.copy_(source)
                continue
            window.append(_Message(channel, peer, view, not gather))
            copied += window[-1].copied
            while copied > WINDOW:
                copied -= window[0].copied
                window.popleft().wait()
        for message in (*window, *posted):
            message.wait()


class _Message:
    """A send or receive in progress. A view that is not contiguous passes through ``copied`` bytes of scratch."""

    def __init__(self, channel: Channel, peer: int, view: torch.Tensor, send: bool) -> None:
        self._buffer = view.contiguous()
        self.copied = 0 if self._buffer is view else view.nbytes
        self._target = view if self.copied and not send else None
        self._work = (channel.send if send else channel.receive)(self._buffer, peer)

    def wait(self) -> None:
        self._work.wait()
        if self._target is not None:
            self._target.copy_(self._buffer)


def _blocks(fragment: Fragment, part: Extent) -> Iterator[Block]:
    at = 0
    for piece in fragment.pieces:
        start = max(part.start - piece.offset, 0)
        stop = min(part.stop - piece.offset, piece.numel)
        for box in boxes_of_range(piece.shape, start, stop):
            yield Block(piece, box, slice(at, at + box.numel))
            at += box.numel
