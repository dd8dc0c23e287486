"""The island's parameters as whole, named float32 tensors: gathered to the gateway, scattered from it.

Works for whatever layout the trainer chose (FSDP2, HSDP, TP, PP, together or alone, and one rank), because each rank
merely states which box of which tensor it holds. Names are canonical (see `island.tensors`), so that islands may differ in
activation checkpointing, in parallelism and in their TorchTitan version. Frozen parameters are neither trained nor
exchanged.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from torchtitan_diloco.config.state_size import device_buffers
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island import pinned
from torchtitan_diloco.island.group import GATEWAY, Channel, IslandGroup
from torchtitan_diloco.island.master_copies import MasterCopies
from torchtitan_diloco.island.sharding import Box, Layout, Report, Route, UnsupportedLayout, box_of
from torchtitan_diloco.island.staging import Shapes, Shards, Staged, Staging
from torchtitan_diloco.island.tensors import CanonicalTensor, buffer_owners, canonical_layout, modules_of_type
from torchtitan_diloco.outer.fragments import Fragment, Piece
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import Concatenated, Flat
from torchtitan_diloco.outer.sharded import Extent
from torchtitan_diloco.util.phases import timed


def canonical_tensors(model_parts: Iterable[nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    """Every exchanged tensor of this rank: parameters, and the persistent float buffers that training changes.

    Buffers count because some (the expert bias of mixture-of-experts layers) are updated outside the optimizer.
    """
    for tensor in canonical_layout(model_parts):
        yield tensor.name, tensor.of(tensor.source)


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """The storage this rank holds, without autograd."""
    if isinstance(tensor, DTensor):
        with torch.no_grad():
            return tensor.to_local().detach()
    return tensor.detach()


@dataclass(frozen=True, slots=True)
class Shard:
    """One rank's part of a piece, as a box in the piece and a box in the rank's local tensor."""

    piece: Piece
    inside: Box
    of_local: Box


def _shapes(shards: Iterable[Shard]) -> Shapes:
    return {shard.piece: torch.Size(shard.inside.shape) for shard in shards}


class IslandParameters:
    """Gather and scatter of the exchanged tensors of one island. All ranks call each method together.

    ``stage``, ``load`` and ``rebase`` copy between the model and host memory, without communication.
    ``gather`` and ``distribute`` copy between host memory and the gateways, from any thread with its own channel.

    Raises UserError, on every rank, when the ranks' shards do not cover each tensor exactly once, or when torch
    cannot determine which part of a tensor a shard is (a layout that is not supported).
    """

    def __init__(
        self,
        model_parts: Iterable[nn.Module],
        group: IslandGroup,
        omit: Collection[str] = (),
        averaged: Collection[str] = (),
        masters: MasterCopies | None = None,
    ) -> None:
        """``omit`` names the tensors that are not exchanged, and ``averaged`` the buffers that the run averages.

        Each write of a parameter also moves its ``masters``.
        """
        self.group = group
        self.masters = masters or MasterCopies()
        model_parts = list(model_parts)
        self._sharded = modules_of_type(model_parts, FSDPModule)
        self._local: dict[str, CanonicalTensor] = {}
        problems = []
        holdings = {}
        for canonical in canonical_layout(model_parts):
            name = canonical.name
            tensor = canonical.of(canonical.source)
            if name in self._local:
                problems.append(f"two tensors are called {name}")
            self._local[name] = canonical
            try:
                holdings[name] = (tuple(tensor.shape), tensor.dtype, box_of(tensor))
            except UnsupportedLayout as problem:
                problems.append(f"{name} {problem}")
        reports: list[Report] = group.all_gather(Report.of(holdings, problems))
        layout = Layout.of(reports)
        if layout.problems:
            shown = layout.problems[:3]
            more = len(layout.problems) - 3
            raise UserError(
                f"parallelism: {'; '.join(shown)}{f'; and {more} more' if more > 0 else ''}: this layout cannot be "
                "exchanged with other islands; change the parallelism degrees of this island"
            )
        self.specs = {name: spec for name, spec in layout.specs.items() if name not in omit}
        self.specs |= {name: replace(self.specs[name], is_averaged=True) for name in averaged}
        self.omitted = {name: layout.specs[name] for name in omit}
        """The tensors that are not exchanged."""
        self._senders = layout.senders
        self._reports = reports
        self._boxes = {group.rank: reports[group.rank].box_table()}  # gateways add the other ranks on demand
        self._routes: dict[tuple[Fragment, tuple[Extent, ...], bool], Route] = {}
        self._shards_of: dict[tuple[Fragment, int, bool], list[Shard]] = {}
        # With CPU offload, trained buffers remain on the accelerator.
        devices = (tensor.source.device for tensor in self._local.values() if not tensor.source.is_cpu)
        self._staging = Staging(next(devices, torch.device("cpu")))
        self._owners = buffer_owners(model_parts)

    def add_device_buffers(self, fragments: Sequence[Fragment]) -> None:
        """Let the transfers of these fragments run beside training, as far as ``device_buffers`` allows."""
        held = [self._held(shard) for each in fragments for shard in self._shards(each, self.group.rank)]
        largest = max(map(self._own_numel, fragments))
        if largest and not any(tensor.is_cpu for tensor in held):
            count = device_buffers(largest, sum(tensor.nbytes for tensor in held))
            self._staging.add_buffers(count, largest)
            # The memory of the first anchors can then serve any fragment later.
            buffer_pool.expect(max(each.numel for each in fragments) * torch.float32.itemsize)

    def reserve_host_buffers(
        self, fragments: Sequence[Fragment], of_rank: int, part: int, of_part: int
    ) -> None:
        """On an accelerator, prepare buffers for this rank's shards, and for its ``part`` values as a gateway."""
        device = self._staging.device
        if not self._staging.staged:
            return
        if (
            self.group.size == 1
        ):  # it uploads the anchors in place, and their buffers take turns with all others
            pinned.reserve(part, of_rank + of_part, device)
        else:
            # The rows of an embedding belong to few ranks, so a rank's parts of the fragments can differ much in size.
            for numel in sorted(set(map(self._own_numel, fragments)), reverse=True):
                pinned.reserve(numel, of_rank, device)
            pinned.reserve(part, of_part, torch.device("cpu"))

    def _own_numel(self, fragment: Fragment) -> int:
        return sum(shard.inside.numel for shard in self._shards(fragment, self.group.rank))

    def omitted_shards(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield this rank's shards of the omitted tensors, except replicas of a lower rank's."""
        for name in self._senders[self.group.rank] & self.omitted.keys():
            yield name, self._local[name].view(self._source(name))

    def snapshot(self, fragment: Fragment, out: torch.Tensor | None = None) -> torch.Tensor | None:
        """Gather the fragment to the gateway as a 1-D float32 tensor of ``fragment.numel`` elements.

        Pass ``out`` to reuse a buffer: first touching a new tensor costs more than the gather.
        """
        flat = None
        if self.group.is_gateway:
            flat = torch.empty(fragment.numel, dtype=torch.float32) if out is None else out
        shards: Shards
        if self.group.is_gateway and not self._staging.staged:
            shards = {
                shard.piece: self._held(shard).reshape(shard.inside.shape)
                for shard in self._shards(fragment, GATEWAY)
            }
        else:
            shards = self.stage(fragment, only_sent=True)
        self.gather(fragment, shards, flat)
        return flat

    def present(self, fragment: Fragment) -> Concatenated | None:
        """Return the fragment's current values on the gateway, valid until training continues.

        A single rank needs no gather, and on a CPU no copy at all.
        """
        if self.group.size == 1 and self._staging.staged:
            return Flat(self.stage(fragment).flat())
        if self.group.size == 1:
            return Concatenated([self._held(shard).reshape(-1) for shard in self._shards(fragment, GATEWAY)])
        flat = self.snapshot(fragment, buffer_pool.empty(fragment.numel) if self.group.is_gateway else None)
        return None if flat is None else Flat(flat)

    @torch.no_grad()
    def scatter(self, fragment: Fragment, flat: torch.Tensor | None, alpha: float = 0.0) -> None:
        """Overwrite the fragment on all ranks with ``flat`` (as ``snapshot`` gives it; needed on the gateway only).

        With alpha, mix: alpha * present + (1 - alpha) * flat, float32, each operation rounded. Values are rounded to the
        dtype that the island trains in.
        """
        self.load(fragment, self.distribute(fragment, flat), alpha)

    @timed("download")
    def stage(self, fragment: Fragment, only_sent: bool = False) -> Staged:
        """Start to copy this rank's shards to float32 host memory. ``only_sent`` omits replicas of a lower rank's shards."""
        shards = self._shards(fragment, self.group.rank, only_sent)
        staged = self.allocate(_shapes(shards))
        self._staging.download(staged, map(self._held, shards))
        return staged

    def allocate(self, shapes: Shapes) -> Staged:
        """Return uninitialized shards in the memory of ``stage``. Any thread may call this."""
        return self._staging.allocate(shapes)

    @timed("upload")
    def upload(self, *shards: Shards) -> None:
        """Start to copy to the device what the next ``load`` or ``rebase`` will probably read."""
        self._staging.upload(*shards)

    @timed("upload")
    @torch.no_grad()
    def load(self, fragment: Fragment, shards: Shards, alpha: float = 0.0) -> None:
        """Overwrite this rank's shards, or mix as in ``scatter``."""
        self._reshard()
        with self._staging.reading(shards) as (values,):
            for shard in self._shards(fragment, self.group.rank):
                self._put(shard, values[shard.piece], alpha)

    @timed("upload")
    @torch.no_grad()
    def rebase(self, fragment: Fragment, old: Shards, new: Shards, alpha: float = 0.0) -> None:
        """Move the progress made since ``old`` onto ``alpha * old + (1 - alpha) * new``.

        An averaged buffer stays between that and its present value. If the island has since moved the same way as the
        others, adding both moves would overshoot.
        """
        self._reshard()
        with self._staging.reading(old, new) as (old, new):
            for shard in self._shards(fragment, self.group.rank):
                held = self._held(shard)
                before = old[shard.piece].view_as(held).to(held.device, non_blocking=True)
                base = new[shard.piece].view_as(held).to(held.device, non_blocking=True)
                if alpha:
                    base = before.float() * alpha + base * (1.0 - alpha)
                values = held.float()  # in place, in float32 training
                if shard.piece.spec.is_averaged:
                    moved = values - before.to(held.dtype) + base
                    held.copy_(moved.clamp_(torch.minimum(values, base), torch.maximum(values, base)))
                else:
                    held.copy_(values.sub_(before.to(held.dtype)).add_(base))
                self._move_masters(shard)

    @timed("gather")
    def gather(
        self,
        fragment: Fragment,
        shards: Shards,
        flat: torch.Tensor | None,
        parts: tuple[Extent, ...] = (),
        channel: Channel | None = None,
    ) -> None:
        """Gather shards into ``flat``: each gateway's range in ``parts``, or by default the whole on rank 0."""
        self._route(fragment, parts, True).transfer(channel or self.group.channel, shards, flat, gather=True)

    @timed("scatter")
    def distribute(
        self,
        fragment: Fragment,
        flat: torch.Tensor | None,
        parts: tuple[Extent, ...] = (),
        channel: Channel | None = None,
    ) -> Shards:
        """The reverse of ``gather``. Return this rank's shards, which may be views of ``flat``."""
        shapes = _shapes(self._shards(fragment, self.group.rank))
        if self.group.size == 1:
            assert flat is not None
            return Staged(pinned.of(flat, self._staging.device), shapes)
        shards = self.allocate(shapes)
        self._route(fragment, parts, False).transfer(
            channel or self.group.channel, shards, flat, gather=False
        )
        return shards

    def _route(self, fragment: Fragment, parts: tuple[Extent, ...], only_sent: bool) -> Route:
        if (key := (fragment, parts, only_sent)) not in self._routes:
            boxes_of = lambda rank: {
                shard.piece: shard.inside for shard in self._shards(fragment, rank, only_sent)
            }
            parts = parts or (Extent(GATEWAY, 0, fragment.numel),)
            self._routes[key] = Route(fragment, parts, self.group.rank, self.group.size, boxes_of)
        return self._routes[key]

    def _reshard(self) -> None:
        for module in self._sharded:
            module.reshard()  # FSDP would otherwise reuse unsharded copies left by an evaluation

    def _held(self, shard: Shard) -> torch.Tensor:
        """Return a local shard as a view of the trained tensor."""
        return self._view(shard, self._source(shard.piece.spec.name))

    def _source(self, name: str) -> torch.Tensor:
        """Return the model's tensor that holds a canonical one. Raises UserError.

        A buffer is looked up each time, because a module may assign a new tensor to it.
        """
        canonical = self._local[name]
        if (owner := self._owners.get(canonical.source_name)) is None:
            return canonical.source
        present = getattr(*owner)
        if present is not canonical.source:
            if present is None or present.shape != canonical.source.shape:
                raise UserError(
                    f"the model has removed its buffer {name} or changed its shape, so it cannot be synced; keep the "
                    "shape, or register the buffer with persistent=False"
                )
            self._local[name] = replace(canonical, source=present)
        return present

    def _view(self, shard: Shard, tensor: torch.Tensor) -> torch.Tensor:
        """Return a shard's rows of a parameter, or of one of its moments, shaped as by `CanonicalTensor.view`."""
        view = self._local[shard.piece.spec.name].view(tensor)
        box = shard.of_local
        return view.narrow(0, box.offset[0], box.shape[0]) if box.shape else view

    def _put(self, shard: Shard, values: torch.Tensor, alpha: float) -> None:
        held = self._held(shard)
        values = values.view_as(held)
        if alpha:
            values = values.to(held.device, non_blocking=True)
            values = held.float() * alpha + values * (1.0 - alpha)
        held.copy_(values, non_blocking=True)
        self._move_masters(shard)

    def _move_masters(self, shard: Shard) -> None:
        self.masters.follow(self._local[shard.piece.spec.name].source, partial(self._view, shard))

    def _shards(self, fragment: Fragment, rank: int, only_sent: bool = False) -> list[Shard]:
        """Return a rank's shards of a fragment, in piece order."""
        key = (fragment, rank, only_sent)
        if (known := self._shards_of.get(key)) is not None:
            return known
        if rank not in self._boxes:
            self._boxes[rank] = self._reports[rank].box_table()
        shards = []
        for piece in fragment.pieces:
            box = self._boxes[rank].get(piece.spec.name)
            if box is None or (only_sent and piece.spec.name not in self._senders[rank]):
                continue
            part = box.rows(piece.start, piece.stop)
            if part is not None and part.numel:
                shards.append(Shard(piece, part.within(piece.start), part.relative_to(box)))
        self._shards_of[key] = shards
        return shards
