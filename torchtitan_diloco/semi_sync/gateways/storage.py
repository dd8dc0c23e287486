"""Outer state and payloads as sharded tensors, with the outer step on the gateways."""

from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path

import torch

from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.norms import StepNorms
from torchtitan_diloco.outer.offload import offload
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER
from torchtitan_diloco.outer.sharded import Extent, ShardedTensor, map_parts
from torchtitan_diloco.outer.state import FragmentState, OuterStepResult, StateStorage, step_into
from torchtitan_diloco.semi_sync.gateways.checksum import ShardedChecksum
from torchtitan_diloco.semi_sync.gateways.parts import at_tensor_edges, encoded_extents


class ShardedStorage(StateStorage):
    """Keeps each fragment's tensors in parts on the gateways.

    All ranks construct it. Any thread of rank 0 may use it, and sees only proxies. Between calls, all of a fragment's
    tensors are divided alike, so elementwise work needs no communication.

    Args:
        parts: Each fragment's division among the gateways.
        merger: Gives the layout of the payloads.
    """

    def __init__(
        self, scratch: Path | None, pool: RankPool, parts: Sequence[tuple[Extent, ...]], merger: Merger
    ) -> None:
        super().__init__(scratch)
        self.pool = pool
        self.parts = parts
        self.merger = merger

    def new_values(self, fragment: int) -> ShardedTensor:
        return ShardedTensor.floats(self.pool, self.parts[fragment])

    def new_payload(self, fragment: int, slot: int, nbytes: int, result: bool = True) -> ShardedTensor:
        segments = self.merger.segments_of_size(fragment, slot, result, nbytes)
        extents = encoded_extents(segments, self.parts[fragment], nbytes)
        return ShardedTensor.empty(self.pool, extents, torch.uint8)

    def digest(self, anchor: torch.Tensor) -> str:
        if isinstance(anchor, ShardedTensor):
            return ShardedChecksum().add(anchor).digest()
        return super().digest(anchor)

    def outer_step(self, optimizer: OuterOptimizer, state: FragmentState, merged: Merged) -> OuterStepResult:
        delta = merged.delta
        assert isinstance(delta, ShardedTensor)
        checksum = ShardedChecksum().add(delta)  # before the step overwrites the delta with the new anchor
        extents = delta.extents
        parts = extents
        if pieces := optimizer.whole_tensors:  # each tensor goes to one gateway for the step, and back
            ends = [piece.slice.stop * delta.dtype.itemsize for piece in pieces]
            parts = at_tensor_edges(extents, [0, *ends])
        old = {
            n: self._moved(each, parts) for n, each in state.buffers().items() if n in optimizer.state_names
        }
        new = {name: ShardedTensor.empty(self.pool, parts, delta.dtype) for name in optimizer.state_names}
        delta = self._moved(delta, parts)
        arguments = (delta, optimizer, self._moved(state.anchor, parts), old, new, state.version)
        results = self.pool.run(
            {rank: (_step_part, *arguments, start // delta.dtype.itemsize) for rank, start, _ in parts}
        )
        # Free each moved copy before the next one is allocated.
        del arguments, old
        anchor = self._moved(delta, extents)
        del delta
        new = {name: self._moved(each, extents) for name, each in new.items()}
        finite = all(part_finite for part_finite, _ in results)
        norms = StepNorms(sum(n.delta_sq for _, n in results), sum(n.update_sq for _, n in results))
        momentum = new.pop(MOMENTUM_BUFFER, None)
        extra = {**new, **merged.moments}
        for tensor in extra.values():
            checksum.add(tensor)
            finite = finite and all(map_parts(is_finite, tensor))
        return OuterStepResult(
            anchor, momentum, self.digest(anchor), checksum.hex(), finite, extra, merged.consensus, norms
        )

    def _moved(self, tensor: torch.Tensor, extents: Sequence[Extent]) -> ShardedTensor:
        """Return the tensor with these extents, one per rank. The gateways exchange their bytes directly."""
        assert isinstance(tensor, ShardedTensor)
        if list(tensor.extents) == list(extents):
            return tensor
        target = ShardedTensor.empty(self.pool, extents, tensor.dtype)
        source = tensor.view(torch.uint8)
        tag = self.pool.new_tag()
        call = (
            _move_part,
            self.pool.itself,
            tag,
            source,
            tuple(tensor.extents),
            target.view(torch.uint8),
            tuple(extents),
        )
        self.pool.run({extent.rank: call for extent in (*tensor.extents, *extents)})
        return target

    def _offload(self, tensor: torch.Tensor, folder: Path) -> None:
        # As bytes, a part is the stored tensor and not a view.
        map_parts(offload, tensor.view(torch.uint8), folder)

    def release(self) -> None:
        self.pool.run_everywhere(_release)

    def wait_for_rank_zero(self) -> None:
        self.pool.barrier()


def _release() -> None:
    buffer_pool.release()


def _move_part(
    pool: RankPool,
    tag: int,
    source: torch.Tensor,
    before: Sequence[Extent],
    target: torch.Tensor,
    after: Sequence[Extent],
) -> None:
    """Send this rank's bytes of ``source`` to their new ranks, and receive its bytes of ``target``."""
    channel = pool.channel(tag)
    transfers = []
    for old, new in product(before, after):
        start = max(old.start, new.start)
        stop = min(old.stop, new.stop)
        if start >= stop:
            continue
        sent = slice(start - old.start, stop - old.start)
        received = slice(start - new.start, stop - new.start)
        if old.rank == new.rank == pool.rank:
            target[received] = source[sent]
        elif old.rank == pool.rank:
            transfers.append(channel.send(source[sent], new.rank))
        elif new.rank == pool.rank:
            transfers.append(channel.receive(target[received], old.rank))
    for transfer in transfers:
        transfer.wait()


def _step_part(
    delta: torch.Tensor,
    optimizer: OuterOptimizer,
    anchor: torch.Tensor,
    old: Mapping[str, torch.Tensor],
    new: dict[str, torch.Tensor],
    version: int,
    first: int,
) -> tuple[bool, StepNorms]:
    state = FragmentState(anchor, None, version, "", extra=old)
    result = step_into(new, optimizer, state, Merged.of(delta), first)
    assert result.norms is not None
    return result.finite, result.norms
