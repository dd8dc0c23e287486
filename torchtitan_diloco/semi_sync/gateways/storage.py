"""Outer state and payloads as sharded tensors, which the gateways encode, decode, hash and step in parts.

Parts end at the codecs' block boundaries. The gateways' encodings are therefore byte ranges of the payload that a single
gateway would send, and other islands cannot tell the difference.
"""

import ctypes
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate, pairwise, product
from pathlib import Path

import numpy as np
import torch
import xxhash._xxhash  # type: ignore[import-not-found]

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.outer.codec import Plan
from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.merge.merger import DELTA, Merger, Segment
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER
from torchtitan_diloco.outer.sharded import Extent, ShardedTensor, map_parts
from torchtitan_diloco.outer.state import FragmentState, OuterStepResult, StateStorage, step_into
from torchtitan_diloco.outer.tensor_files import offload

HASH_STATE_BYTES = 1024  # at least sizeof(XXH3_state_t)
HASH_STATE_ALIGNMENT = 64  # of an XXH3_state_t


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


def encode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor],
    payload: torch.Tensor,
    seed: int | None,
    keep_error: bool,
) -> None:
    """Encode a part of each channel. With ``keep_error``, the delta is overwritten with its encoding error."""
    for channel, plan, here, encoded in _plans(segments, part):
        source = values[channel][here]
        error = source if keep_error and channel == DELTA else None
        plan.encode(source, payload[encoded], seed, error, first=part.start + here.start)


def decode_part(
    segments: Sequence[Segment],
    part: Extent,
    values: Mapping[str, torch.Tensor],
    payloads: Sequence[torch.Tensor],
    weights: Sequence[float] | None,
) -> None:
    """Decode a part of one payload into ``values`` or, with ``weights``, of the weighted sum of several.

    These may also come one after the other in a single payload (see ``ForwardingMerger``).
    """
    if weights and len(payloads) < len(weights):
        nbytes = sum(s.codec.nbytes(len(_common(s, part))) for s in segments)
        payloads = payloads[0].split(nbytes)[: len(weights)]
    for channel, plan, here, encoded in _plans(segments, part):
        if weights is None:
            plan.decode(payloads[0][encoded], values[channel][here])
        else:
            plan.weighted_sum([payload[encoded] for payload in payloads], weights, values[channel][here])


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


class _Hash128(ctypes.Structure):
    _fields_ = (("low", ctypes.c_uint64), ("high", ctypes.c_uint64))


@cache
def xxhash_library() -> ctypes.CDLL:
    """Load the C library inside the xxhash package, whose Python interface cannot serialize a hash state.

    Raises UserError if this build of xxhash hides its functions.
    """
    try:
        loaded = ctypes.CDLL(xxhash._xxhash.__file__)
        loaded.XXH3_128bits_reset.argtypes = (ctypes.c_void_p,)
        loaded.XXH3_128bits_digest.argtypes = (ctypes.c_void_p,)
        loaded.XXH3_128bits_update.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)
        loaded.XXH3_128bits_digest.restype = _Hash128
    except (OSError, AttributeError) as error:
        raise UserError(
            f"island.gateways: several gateways need the C interface of the xxhash package ({error}); run "
            "`pip install --force-reinstall xxhash==4.1.0`, or set island.gateways = 1"
        ) from error
    return loaded


class ShardedChecksum:
    """Gives the results of ``outer.digest.Checksum`` for sharded float tensors.

    Digests cover whole fragments and XXH3 is sequential. So the gateways hash their parts in the order of the values, and
    each passes the hash state to the next, which sends 576 bytes instead of the values. One thread of rank 0 uses it.
    """

    def __init__(self) -> None:
        self._state = bytes(HASH_STATE_BYTES)
        self._hash = b""

    def add(self, tensor: torch.Tensor) -> "ShardedChecksum":
        assert isinstance(tensor, ShardedTensor)
        calls = dict.fromkeys((extent.rank for extent in tensor.extents), (_hash_part, tensor))
        self._state, self._hash = tensor.ranks.run_in_turn(calls, self._state)[-1]
        return self

    def hex(self) -> str:
        return self._hash.hex()

    def digest(self) -> str:
        return hashlib.sha256(self._hash).hexdigest()


def _hash_part(part: torch.Tensor, saved: bytes) -> tuple[bytes, tuple[bytes, bytes]]:
    """Continue a hash with ``part``. Return the new state for the next gateway, and for rank 0 also the hash so far.

    A state is saved as its XOR with a fresh one. That cancels its pointer to a constant, which differs between processes.
    """
    memory = np.zeros(HASH_STATE_BYTES + HASH_STATE_ALIGNMENT, np.uint8)
    padding = -memory.ctypes.data % HASH_STATE_ALIGNMENT
    state = memory[padding : padding + HASH_STATE_BYTES]
    xxhash_library().XXH3_128bits_reset(state.ctypes.data)
    fresh = state.copy()
    state ^= np.frombuffer(saved, np.uint8)
    xxhash_library().XXH3_128bits_update(state.ctypes.data, part.data_ptr(), part.nbytes)
    result = xxhash_library().XXH3_128bits_digest(state.ctypes.data)
    value = (result.high << 64) | result.low
    saved = (state ^ fresh).tobytes()
    return saved, (saved, value.to_bytes(16, "big"))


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
