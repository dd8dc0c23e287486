"""Merge a fragment tensor by tensor, for rules other than the mean, moment averaging and consensus metrics.

Norms and factorizations differ between CPUs. Each tensor is therefore merged once, by the owner of its
slice (an island, the hub or a worker), and all islands decode that owner's result.

A *channel* is the delta or one of Adam's moments. A slice is a run of whole tensors, laid out as follows::

    contribution:            for each tensor: delta, the moments that are sent
    result:        HEADER,   for each tensor: delta, the moments that are averaged
"""

import math
import struct
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.codec import Codec, Plan, SlicedPlan, noise_seed
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import Job, LazyTiles, pool_of, thread_count
from torchtitan_diloco.outer.merge.cost import is_serial, memory_limit, working_bytes
from torchtitan_diloco.outer.merge.linear import Destination, Sum, decode_sums, encode_sums, radial
from torchtitan_diloco.outer.merge.merger import DELTA, Merger, Segment, group_tensors
from torchtitan_diloco.outer.merge.registry import MEAN, MergeRule, merge_tensor
from torchtitan_diloco.outer.merge.rules import ConsensusSums, MergeContext, rda
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged, weights_of
from torchtitan_diloco.outer.quorum import Weight
from torchtitan_diloco.outer.sharded import read_bytes
from torchtitan_diloco.outer.slots import EXP_AVG_SQ, MOMENTS, MomentSchedule
from torchtitan_diloco.util.phases import timed

HEADER = struct.Struct("<q5dB15x")
"""The slot, the slice's ``ConsensusSums`` and a bit for each chosen moment, padded to a cache line."""

Channels = Mapping[str, torch.Tensor]
"""The encoded channels of one tensor, by name."""


@dataclass(frozen=True, kw_only=True, slots=True)
class MergePolicy:
    """What a ``TensorMerger`` computes. ``rules`` are keyed by tensor name and run on ``device``.

    With ``decodes_for_rda``, RDA rounds as in release 0.3.0, whose event tapes need that.
    """

    rules: Mapping[str, MergeRule]
    context: MergeContext
    moments: MomentSchedule
    moment_codec: Codec
    consensus: bool
    device: torch.device
    decodes_for_rda: bool = False

    @property
    def is_parallel(self) -> bool:
        """Whether several tensors are merged at once, on one thread each. The mean alone does not need it."""
        names = {rule.name for rule in self.rules.values()} - {MEAN.name}
        is_safe = self.device.type == "cpu" and all(rule.thread_safe for rule in self.rules.values())
        return is_safe and bool(names) and not is_serial(names, self.consensus)


class TensorMerger(Merger):
    """A ``Merger`` that encodes each tensor separately and keeps one error-feedback residual per owned tensor."""

    needs_owners = True

    def __init__(
        self,
        codec: Codec,
        weight: Weight,
        fragments: Sequence[Fragment],
        slices: int,
        error_feedback: bool,
        run_id: str,
        island: int,
        policy: MergePolicy,
        result_codec: Codec | None = None,
    ) -> None:
        super().__init__(codec, weight, fragments, slices, error_feedback, run_id, island, result_codec)
        self._policy = policy
        self._moment_plans = [SlicedPlan(policy.moment_codec, self._ranges(f)) for f in fragments]

    def __call__(
        self, fragment: int, contributions: Sequence[Contribution], slot: int | None = None
    ) -> tuple[Merged, list[float]]:
        """Merge whole payloads as the owner of all slices. The bits of the result depend on the machine."""
        if slot is None:
            raise UserError(
                'transport.kind: this transport supports only the plain mean; use "gloo", "hub" or "spool", or remove '
                "[semi_sync.merge] and [semi_sync.optimizer_state]"
            )
        result, weights = self.own(fragment, slot, range(self._slices), contributions)
        return self.decode(fragment, result), weights

    def sizes(self, fragment: int, slot: int = 0, chosen: Collection[str] = ()) -> tuple[int, ...]:
        return self._sizes(fragment, self._policy.moments.sent(fragment, slot, chosen))

    def result_sizes(self, fragment: int, slot: int, chosen: Collection[str] = ()) -> tuple[int, ...]:
        averaged = self._policy.moments.averaged(slot, chosen)
        return tuple(HEADER.size + size for size in self._sizes(fragment, averaged, result=True))

    @property
    def unit(self) -> int:
        return math.lcm(super().unit, self._policy.moment_codec.unit)

    def segments(
        self, fragment: int, slot: int, result: bool = False, chosen: Collection[str] = ()
    ) -> list[Segment]:
        schedule, pieces = self._policy.moments, self._fragments[fragment].pieces
        moments = schedule.averaged(slot, chosen) if result else schedule.sent(fragment, slot, chosen)
        segments, offset = [], 0
        for group in self._groups[fragment]:
            offset += HEADER.size if result else 0
            for i in group:
                for name, plan in self._channels(fragment, i, moments, result).items():
                    segments.append(Segment(name, plan.codec, pieces[i].offset, pieces[i].slice.stop, offset))
                    offset += plan.nbytes
        return segments

    def segments_of_size(self, fragment: int, slot: int, result: bool, nbytes: int) -> list[Segment]:
        # All moments have one codec, so only their number matters.
        names, sizes = list(self._policy.moments.periods), self.result_sizes if result else self.sizes
        while names and sum(sizes(fragment, slot, names)) > nbytes:
            names.pop()
        return self.segments(fragment, slot, result, names)

    def chosen_in(self, result: torch.Tensor) -> tuple[str, ...]:
        bits = HEADER.unpack(read_bytes(result, 0, HEADER.size))[-1]
        return tuple(name for bit, name in enumerate(MOMENTS) if bits >> bit & 1)

    def read_headers(self, fragment: int, result: torch.Tensor) -> tuple[int, ConsensusSums | None]:
        def read(offset: int) -> tuple[Any, ...]:
            return HEADER.unpack(read_bytes(result, offset, offset + HEADER.size))

        slot, sums = read(0)[0], ConsensusSums()
        for offset in accumulate(self.result_sizes(fragment, slot, self.chosen_in(result))[:-1], initial=0):
            sums = sums.plus(read(offset)[1:-1])
        return slot, sums if self._policy.consensus else None

    def pack(
        self, fragment: int, slot: int, delta: torch.Tensor, moments: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        sent = self._policy.moments.sent(fragment, slot, moments)
        if not sent:
            return delta
        if not moments:
            raise UserError(
                "semi_sync.method: this method does not send Adam's moments, which the merge rule or "
                '[semi_sync.optimizer_state] needs; use "diloco"'
            )
        payload = buffer_pool.empty(sum(self.sizes(fragment, slot, moments)), torch.uint8)
        cursor = _Cursor(payload)
        encoder = self._moment_plans[fragment]
        for part, moment in zip(self._plans[fragment].slices, encoder.slices, strict=True):
            cursor.take(part.nbytes).copy_(delta[part.low : part.high])
            for name in sent:
                moment.plan.encode(moments[name][part.start : part.stop], cursor.take(moment.nbytes))
        return payload

    @timed("merge")
    def decode(self, fragment: int, payload: torch.Tensor, lazily: bool = False) -> Merged:
        cursor, pieces = _Cursor(payload), self._fragments[fragment].pieces
        slot, consensus = self.read_headers(fragment, payload)
        averaged = self._policy.moments.averaged(slot, self.chosen_in(payload))
        values = {name: buffer_pool.empty(self._plans[fragment].numel) for name in (DELTA, *averaged)}
        jobs: list[Job] = []
        for group in self._groups[fragment]:
            cursor.take(HEADER.size)
            for i in group:
                for name, plan in self._channels(fragment, i, averaged, result=True).items():
                    tiles = plan.sum_by_pieces(
                        [cursor.take(plan.nbytes)], None, values[name][pieces[i].slice]
                    )
                    if name == DELTA:
                        jobs += tiles.take(pieces[i].offset)
                    tiles.finish()
        merged = Merged(values.pop(DELTA), LazyTiles(jobs))
        return replace(merged if lazily else Merged.of(merged.whole()), moments=values, consensus=consensus)

    def _ranges(self, fragment: Fragment) -> Sequence[tuple[int, int]]:
        return [(piece.offset, piece.offset + piece.numel) for piece in fragment.pieces]

    def _group(self, fragment: Fragment) -> list[list[int]]:
        return group_tensors([piece.numel for piece in fragment.pieces], self._slices)

    def _channels(
        self, fragment: int, i: int, moments: Sequence[str], result: bool = False
    ) -> dict[str, Plan]:
        """Return the codec plans of tensor ``i``, in wire order."""
        plans = self._result_plans if result else self._plans
        delta, moment = plans[fragment].slices[i], self._moment_plans[fragment].slices[i]
        return {DELTA: delta.plan} | dict.fromkeys(moments, moment.plan)

    def _sizes(self, fragment: int, moments: Sequence[str], result: bool = False) -> tuple[int, ...]:
        return tuple(
            sum(plan.nbytes for i in group for plan in self._channels(fragment, i, moments, result).values())
            for group in self._groups[fragment]
        )

    @timed("merge")
    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        contributions = sorted(contributions, key=lambda c: c.island)
        schedule, kept, residuals = self._policy.moments, self._residuals[fragment], dict[int, torch.Tensor]()
        chosen = [name for name in MOMENTS if any(c.moments.get(name) for c in contributions)]
        weights, sizes = weights_of(contributions, self.weight), self.result_sizes(fragment, slot, chosen)
        sent = [schedule.sent(fragment, slot, c.moments) for c in contributions]
        senders = {name: self._senders(name, contributions) for name in schedule.averaged(slot, chosen)}
        batches = [c.tokens / max(1, c.steps) for c in contributions]
        result = buffer_pool.empty(sum(sizes[j] for j in slices), torch.uint8)
        writer, readers = _Cursor(result), [_Cursor(c.payload) for c in contributions]
        inputs = {
            i: [
                {name: reader.take(plan.nbytes) for name, plan in self._channels(fragment, i, names).items()}
                for reader, names in zip(readers, sent, strict=True)
            ]
            for j in slices
            for i in self._groups[fragment][j]
        }
        sums_of = self._weighted_sums(fragment, inputs, weights)
        # The consensus metrics need the merged tensor. Otherwise a weighted sum is encoded tile by tile.
        fused: dict[int, list[Sum]] = {} if self._policy.consensus else sums_of
        others = {i: channels for i, channels in inputs.items() if i not in fused}
        tensors, pairs = self._merge_tensors(fragment, slot, others, weights, batches, sums_of), []
        # Parts are numbered after those of the deltas, so that no rounding noise is used twice.
        seed = noise_seed(self._run_id, slot, len(self._plans) + fragment, self._island)
        for j in slices:
            header, sums = writer.take(HEADER.size), ConsensusSums()
            for i in self._groups[fragment][j]:
                part = self._result_plans[fragment].slices[i]
                to = Destination(part.plan, writer.take(part.nbytes), part.start)
                if self._error_feedback:
                    residuals[i] = buffer_pool.empty(part.plan.numel)
                    zeros = torch.zeros(()).expand(part.plan.numel)  # adding them turns -0 into 0
                    to = replace(to, error=residuals[i], carried=kept.get(i, zeros))
                if i in fused:
                    pairs += [(each, to) for each in fused[i]]
                else:
                    merged, measured = next(tensors)
                    sums = sums.plus(measured)
                    if to.carried is not None:
                        merged = torch.add(merged, to.carried, out=to.error)
                    part.plan.encode(merged, to.buffer, seed, to.error, part.start)
                plan = self._moment_plans[fragment].slices[i].plan
                for name, shares in senders.items():
                    average = _average_moment(
                        name, plan, [inputs[i][k] for k in shares], list(shares.values())
                    )
                    plan.encode(average, writer.take(plan.nbytes))
            bits = sum(1 << MOMENTS.index(name) for name in chosen)
            HEADER.pack_into(header.numpy().data, 0, slot, *sums, bits)
        encode_sums(pairs, seed)
        self._candidates[fragment] = (slot, residuals)
        return result, weights

    def _weighted_sums(
        self, fragment: int, inputs: Mapping[int, Sequence[Channels]], weights: Sequence[float]
    ) -> dict[int, list[Sum]]:
        """Return the tensors whose result is a weighted sum of the encoded deltas. Under RDA, each expert has its own."""
        policy, unit = self._policy, math.lcm(self._codec.unit, self._result_codec.unit)
        found: dict[int, list[Sum]] = {}
        to_rescale: list[tuple[int, Sum]] = []
        for i, channels in inputs.items():
            piece, plan = self._fragments[fragment].pieces[i], self._plans[fragment].slices[i].plan
            rule, size = policy.rules[piece.spec.name], math.prod(piece.shape[-2:])
            mean = Sum(plan, [each[DELTA] for each in channels], weights, slice(0, piece.numel))
            is_radial = rule.function is rda and policy.device.type == "cpu" and not policy.decodes_for_rda
            if rule is MEAN:
                found[i] = [mean]
            elif is_radial and size and (size == piece.numel or size % unit == 0):
                to_rescale += [
                    (i, replace(mean, part=slice(at, at + size))) for at in range(0, piece.numel, size)
                ]
        for (i, _), each in zip(to_rescale, radial([mean for _, mean in to_rescale]), strict=True):
            found.setdefault(i, []).append(each)
        return found

    def _senders(self, name: str, contributions: Sequence[Contribution]) -> dict[int, float]:
        """Return the weights in a moment's average, by the index of each contribution that has the moment."""
        all_have_it = not self._policy.moments.hub_clock
        senders = {k: c for k, c in enumerate(contributions) if all_have_it or c.moments.get(name)}
        return dict(zip(senders, weights_of(list(senders.values()), self.weight), strict=True))

    def _merge_tensors(
        self,
        fragment: int,
        slot: int,
        inputs: Mapping[int, Sequence[Channels]],
        weights: Sequence[float],
        batches: Sequence[float],
        sums_of: Mapping[int, Sequence[Sum]],
    ) -> Iterator[tuple[torch.Tensor, ConsensusSums]]:
        """Yield ``_merge_deltas`` for each tensor in ``inputs``, in parallel if the rules and the device allow it."""
        policy, jobs = self._policy, []
        for i, channels in inputs.items():
            piece = self._fragments[fragment].pieces[i]
            rule = policy.rules[piece.spec.name]
            nbytes = working_bytes(rule.name, piece.numel, len(weights), policy.consensus)
            job = partial(self._merge_deltas, fragment, slot, i, channels, weights, batches, sums_of.get(i))
            jobs.append((nbytes, job))
        if policy.is_parallel:
            return run_in_order(jobs, memory_limit(sum(f.numel for f in self._fragments)))
        return (job() for _, job in jobs)

    def _merge_deltas(
        self,
        fragment: int,
        slot: int,
        i: int,
        inputs: Sequence[Channels],
        weights: Sequence[float],
        batches: Sequence[float],
        parts: Sequence[Sum] | None,
    ) -> tuple[torch.Tensor, ConsensusSums]:
        """Return the flat merged delta of tensor ``i``, which may be given as ``parts``. ``batches`` are tokens per step."""
        policy, piece = self._policy, self._fragments[fragment].pieces[i]
        rule = policy.rules[piece.spec.name]
        plans = self._channels(fragment, i, [EXP_AVG_SQ])

        def load(name: str) -> list[torch.Tensor]:
            return [_decoded(plans[name], each[name]).view(piece.shape).to(policy.device) for each in inputs]

        context = replace(policy.context, seed=noise_seed(f"{self._run_id}/{piece.spec.name}", slot, i, 0))
        deltas = load(DELTA) if not rule.of_mean or policy.consensus else []
        if parts is not None:
            decode_sums(parts, merged := buffer_pool.empty(piece.numel))
        elif rule.of_mean:  # fused with decoding, which spares a copy of the tensor per island
            mean = buffer_pool.empty(piece.numel)
            plans[DELTA].weighted_sum([each[DELTA] for each in inputs], weights, mean)
            merged = merge_tensor(rule, [mean.view(piece.shape).to(policy.device)], [1.0], context)
        else:
            if rule.needs_fisher:
                # Adam's v is the square of a batch mean, so it shrinks as the batch grows.
                roots = zip(load(EXP_AVG_SQ), batches, strict=True)
                context = replace(context, fisher=[root.square().mul_(batch) for root, batch in roots])
            merged = merge_tensor(rule, deltas, weights, context)
        is_measured = policy.consensus and not piece.spec.is_averaged  # a buffer's values are no delta
        sums = ConsensusSums.measure(deltas, weights, merged) if is_measured else ConsensusSums()
        return merged.to("cpu", torch.float32).contiguous().view(-1), sums


class _Cursor:
    """Hands out consecutive views of a byte buffer."""

    def __init__(self, buffer: torch.Tensor) -> None:
        self._rest = buffer

    def take(self, nbytes: int) -> torch.Tensor:
        view, self._rest = self._rest[:nbytes], self._rest[nbytes:]
        return view


def _decoded(plan: Plan, encoded: torch.Tensor) -> torch.Tensor:
    """Return float32 values, which may share memory with ``encoded``."""
    if plan.codec.is_plain and encoded.storage_offset() % 4 == 0:
        return encoded.view(torch.float32)
    values = buffer_pool.empty(plan.numel)
    plan.decode(encoded, values)
    return values


def _average_moment(
    name: str, plan: Plan, inputs: Sequence[Channels], weights: Sequence[float]
) -> torch.Tensor:
    """Return a moment's weighted mean. The second moment is sent as its root, so it is squared for averaging."""
    total = buffer_pool.empty(plan.numel).zero_()
    for each, weight in zip(inputs, weights, strict=True):
        values = _decoded(plan, each[name])
        total.add_(values.square() if name == EXP_AVG_SQ else values, alpha=weight)
    return total.sqrt_() if name == EXP_AVG_SQ else total


def run_in_order[T](jobs: Iterable[tuple[int, Callable[[], T]]], memory: int) -> Iterator[T]:
    """Run (bytes needed, function) pairs on ``thread_count`` threads, and yield the results in order.

    The jobs whose results have not been consumed need at most ``memory`` together. A larger job runs alone.

    Matrix products and sums round differently with the number of threads that share them. Each job therefore gets one
    thread, and the result is the same on a machine's one core as on all of them.
    """
    threads = thread_count()
    if threads == 1:
        yield from (job() for _, job in jobs)
        return
    pool = pool_of("merge", threads)
    pending: deque[tuple[int, Future[T]]] = deque()
    try:
        for nbytes, job in jobs:
            while pending and nbytes + sum(held for held, _ in pending) > memory:
                yield pending.popleft()[1].result()
            pending.append((nbytes, pool.submit(job)))
        while pending:
            yield pending.popleft()[1].result()
    finally:  # after an error, the caller may reuse the buffers that the remaining jobs read
        wait([future for _, future in pending if not future.cancel()])
