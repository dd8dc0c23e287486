"""Outer state and payloads as sharded tensors, which the gateways encode, decode, hash and step in parts.

Parts end at the codecs' block boundaries. The gateways' encodings are therefore byte ranges of the payload that a single
gateway would send, and other islands cannot tell the difference.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch

from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.outer.codec import Plan
from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.digest import digest_of_checksum, is_finite
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import Job, LazyTiles, Values, each_piece
from torchtitan_diloco.outer.merge.merger import DELTA, Merger, Segment
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER
from torchtitan_diloco.outer.partial_checksum import HashState, PartialChecksum
from torchtitan_diloco.outer.sharded import Call, Extent, ShardedTensor, copy_bytes, map_parts
from torchtitan_diloco.outer.state import FragmentState, OuterStepResult, StateStorage, step_tiles
from torchtitan_diloco.outer.tensor_files import offload
from torchtitan_diloco.util.phases import timed


def divide(merger: Merger, fragment: int, gateways: Sequence[int]) -> tuple[Extent, ...]:
    """Return nearly equal ranges of a fragment's values. A fragment of few blocks leaves some gateways without one."""
    segments = [segment for segment in merger.segments(fragment, 0) if segment.channel == DELTA]
    numel = segments[-1].stop
    cuts = []
    for number in range(len(gateways)):
        ideal = numel * number // len(gateways)
        # The codec's blocks count from the start of a segment, not of the fragment.
        start = max(segment.start for segment in segments if segment.start <= ideal)
        cuts.append(ideal - (ideal - start) % merger.unit)
    ranges = zip(gateways, pairwise([*cuts, numel]), strict=True)
    return tuple(Extent(rank, start, stop) for rank, (start, stop) in ranges if start < stop)


def at_tensor_edges(parts: Sequence[Extent], edges: Sequence[int]) -> tuple[Extent, ...]:
    """Move each cut between two parts to the nearest of ``edges``, which include both ends. Drop the empty parts."""
    cuts = [min(edges, key=lambda edge: abs(edge - part.start)) for part in parts]
    ranges = zip(parts, pairwise([*cuts, parts[-1].stop]), strict=True)
    return tuple(Extent(part.rank, start, stop) for part, (start, stop) in ranges if start < stop)


def encoded_extents(segments: Sequence[Segment], parts: Sequence[Extent], nbytes: int) -> list[Extent]:
    """Assign the bytes of an encoding to the gateways. Headers between the segments go to the end of the first part."""
    extents = []
    headers = []
    end = 0
    for segment in segments:
        # An encoding has sections, such as scales and values, and a part has one range in each of them.
        sections = segment.codec.sections
        *bases, stop = accumulate(sections(segment.stop - segment.start), initial=segment.offset)
        headers.append(Extent(parts[0].rank, end, segment.offset))
        end = stop
        for part in parts:
            if common := _common(segment, part):
                lows = sections(common.start - segment.start)
                highs = sections(common.stop - segment.start)
                extents += [
                    Extent(part.rank, b + lo, b + hi) for b, lo, hi in zip(bases, lows, highs, strict=True)
                ]
    trailer = Extent(parts[0].rank, end, nbytes)
    return [e for e in (*extents, *headers, trailer) if e.start < e.stop]


@dataclass(frozen=True, slots=True)
class _InFragment:
    """A part's ``values`` at their places in the fragment, where a ``Plan`` reads them."""

    values: Values
    part: Extent
    spare = None

    @property
    def numel(self) -> int:
        return self.part.stop

    def read(self, here: slice, out: torch.Tensor) -> None:
        self.values.read(slice(here.start - self.part.start, here.stop - self.part.start), out)


def encode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor | Values],
    payload: torch.Tensor,
    seed: int | None,
    keep_error: bool,
) -> None:
    """Encode a part of each channel. With ``keep_error``, the delta is a tensor, and is overwritten with its error."""
    for channel, plan, here, encoded in _plans(segments, part):
        source = values[channel]
        first = part.start + here.start
        if isinstance(source, torch.Tensor):
            error = source[here] if keep_error and channel == DELTA else None
            plan.encode(source[here], payload[encoded], seed, error, first)
        else:
            plan.encode(_InFragment(source, part), payload[encoded], seed, first=first)


def decode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor],
    payloads: Sequence[torch.Tensor],
    weights: Sequence[float] | None,
) -> Merged:
    """Decode a part of one payload into ``values`` or, with ``weights``, of the weighted sum of several.

    These may also come one after the other in a single payload (see ``ForwardingMerger``). The moments are decoded at
    once, and the delta when the result's tiles are taken.
    """
    if weights and len(payloads) < len(weights):
        nbytes = sum(s.codec.nbytes(len(_common(s, part))) for s in segments)
        payloads = payloads[0].split(nbytes)[: len(weights)]
    jobs: list[Job] = []
    for channel, plan, here, encoded in _plans(segments, part):
        tiles = plan.sum_by_pieces([payload[encoded] for payload in payloads], weights, values[channel][here])
        if channel == DELTA:
            jobs += tiles.take(here.start)
        else:
            tiles.finish()
    return Merged(values[DELTA], LazyTiles(jobs))


class PendingDecode(Iterator[slice]):
    """The ``Merged.pieces`` of a sharded delta that the gateways have yet to decode. The outer step does that tile by tile.

    Args:
        calls: By gateway, a call that returns the ``Merged`` of its part.
    """

    def __init__(self, delta: ShardedTensor, calls: dict[int, Call]) -> None:
        self._delta = delta
        self._calls = calls

    def take(self) -> dict[int, Call]:
        """Hand over the calls that have not run."""
        calls = self._calls
        self._calls = {}
        return calls

    def __next__(self) -> slice:
        if not self._calls:
            raise StopIteration
        self._delta.ranks.run({rank: (_decode_now, *call) for rank, call in self.take().items()})
        return slice(0, self._delta.numel())


@timed("merge")
def _decode_now(decode: Callable[..., Merged], *arguments: Any) -> None:
    decode(*arguments).whole()


def _plans(segments: Sequence[Segment], part: Extent) -> Iterator[tuple[str, Plan, slice, slice]]:
    """Yield each segment's channel and plan, and its ranges in the part's values and in the part's bytes."""
    at = 0
    for segment in segments:
        if common := _common(segment, part):
            plan = segment.codec.prepare(len(common))
            here = slice(common.start - part.start, common.stop - part.start)
            yield segment.channel, plan, here, slice(at, at + plan.nbytes)
            at += plan.nbytes


def _common(segment: Segment, part: Extent) -> range:
    return range(max(segment.start, part.start), min(segment.stop, part.stop))


def hashed(tensor: torch.Tensor, before: HashState | None = None) -> HashState:
    """Return the state of a checksum after the bytes of a sharded tensor, of which each gateway holds one extent."""
    assert isinstance(tensor, ShardedTensor)
    before = before or HashState()
    calls = {rank: (_hash_part, tensor, before.nbytes + start) for rank, start, _ in tensor.extents}
    state: HashState = tensor.ranks.run_in_turn(calls, before)[-1]
    return state


@timed("merge")  # as the gateways do this at the same time
def _hash_part(part: torch.Tensor, offset: int) -> Callable[[HashState], tuple[HashState, HashState]]:
    checksum = PartialChecksum(offset, part.nbytes)
    values = part.numpy()
    each_piece(lambda here: checksum.add(here.start, values[here]), len(values))
    summary = checksum.summary()

    @timed("hash")
    def chain(state: HashState) -> tuple[HashState, HashState]:
        state = state.plus(summary)
        return state, state

    return chain


class _Stepped(NamedTuple):
    """What the outer step has found, from the first part up to some gateway's."""

    norms: StepNorms
    delta: HashState = HashState()
    anchor: HashState = HashState()
    finite: bool = True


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
            return digest_of_checksum(hashed(anchor).checksum())
        return super().digest(anchor)

    def outer_step(self, optimizer: OuterOptimizer, state: FragmentState, merged: Merged) -> OuterStepResult:
        delta = merged.delta
        assert isinstance(delta, ShardedTensor)
        extents = delta.extents
        parts = extents
        if pieces := optimizer.whole_tensors:  # each tensor goes to one gateway for the step, and back
            merged.whole()
            ends = [piece.slice.stop * delta.dtype.itemsize for piece in pieces]
            parts = at_tensor_edges(extents, [0, *ends])
        old = {
            n: self._moved(each, parts) for n, each in state.buffers().items() if n in optimizer.state_names
        }
        new = {name: ShardedTensor.empty(self.pool, parts, delta.dtype) for name in optimizer.state_names}
        delta = self._moved(delta, parts)
        decodes = merged.pieces.take() if isinstance(merged.pieces, PendingDecode) else {}
        arguments = (optimizer, self._moved(state.anchor, parts), old, new, state.version)
        calls = {
            rank: (_step_part, *arguments, start, *decodes.get(rank, (Merged.of, delta)))
            for rank, start, _ in parts
        }
        stepped: _Stepped = self.pool.run_in_turn(calls, _Stepped(StepNorms()))[-1]
        # Free each moved copy before the next one is allocated.
        del calls, decodes, arguments, old
        anchor = self._moved(delta, extents)
        del delta
        new = {name: self._moved(each, extents) for name, each in new.items()}
        momentum = new.pop(MOMENTUM_BUFFER, None)
        extra = {**new, **merged.moments}
        of_delta = stepped.delta
        finite = stepped.finite
        for tensor in extra.values():
            of_delta = hashed(tensor, of_delta)
            finite = finite and all(map_parts(is_finite, tensor))
        return OuterStepResult(
            anchor=anchor,
            momentum=momentum,
            digest=digest_of_checksum(stepped.anchor.checksum()),
            merged=of_delta.checksum().hex(),
            finite=finite,
            extra=extra,
            consensus=merged.consensus,
            norms=stepped.norms,
        )

    def _moved(self, tensor: torch.Tensor, extents: Sequence[Extent]) -> ShardedTensor:
        """Return the tensor with these extents, one per rank. The gateways exchange their bytes directly."""
        assert isinstance(tensor, ShardedTensor)
        if list(tensor.extents) == list(extents):
            return tensor
        target = ShardedTensor.empty(self.pool, extents, tensor.dtype)
        copy_bytes(target, tensor, phase="merge")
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


@timed("merge")
def _step_part(
    optimizer: OuterOptimizer,
    anchor: torch.Tensor,
    old: Mapping[str, torch.Tensor],
    new: Mapping[str, torch.Tensor],
    version: int,
    offset: int,
    decode: Callable[..., Merged],
    *arguments: Any,
) -> Callable[[_Stepped], tuple[_Stepped, _Stepped]]:
    """Step the part that begins at byte ``offset``, with the delta that ``decode`` returns for the ``arguments``."""
    state = FragmentState(anchor, None, version, "", extra=old)
    of_delta = PartialChecksum(offset, anchor.nbytes)
    of_anchor = PartialChecksum(offset, anchor.nbytes)
    first = offset // anchor.dtype.itemsize
    norms, finite = step_tiles(new, optimizer, state, decode(*arguments), of_delta, of_anchor, first)
    delta_summary = of_delta.summary()
    anchor_summary = of_anchor.summary()

    @timed("hash")
    def chain(before: _Stepped) -> tuple[_Stepped, _Stepped]:
        norms.add(before.norms)
        after = _Stepped(
            norms,
            before.delta.plus(delta_summary),
            before.anchor.plus(anchor_summary),
            before.finite and finite,
        )
        return after, after

    return chain
