"""Merge a slot's payloads into one delta, either whole on each island or per slice on the slice's owner.

Up to ``MAX_UNSLICED_ISLANDS`` islands exchange whole b-byte payloads, so each of M islands sends (M - 1) b. With more, each
slice's owner gathers, merges, re-encodes and broadcasts it, for 2 (M - 1) / M b. The split is fixed for a run, because a
delta is encoded before the participants are known.
"""

import math
import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, count, cycle, islice, pairwise
from typing import NamedTuple

import torch

from torchtitan_diloco.outer.buffers import split_at
from torchtitan_diloco.outer.codec import Codec, SlicedPlan, noise_seed
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.merge.linear import Destination, Sum, encode_sums
from torchtitan_diloco.outer.merge.rules import ConsensusSums
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged, mean, weights_of
from torchtitan_diloco.outer.quorum import Weight
from torchtitan_diloco.outer.sharded import read_bytes
from torchtitan_diloco.util.phases import timed

MAX_UNSLICED_ISLANDS = 4
"""Most islands that exchange whole payloads, which takes one quantisation instead of two and few extra bytes."""

DELTA = "delta"

_PACKED_WEIGHT = struct.Struct("<d")


def slice_count(islands: int) -> int:
    """Return the number of slices per fragment for ``islands`` initial members; 1 means unsliced."""
    return islands if islands > MAX_UNSLICED_ISLANDS else 1


def cut_slices(numel: int, unit: int, count: int) -> tuple[tuple[int, int], ...]:
    """``count`` ranges of nearly equal length that make up ``numel`` values, cut at multiples of ``unit``.

    Some are empty where there are fewer units than slices.
    """
    units = -(-numel // unit)
    edges = [min(numel, units * j // count * unit) for j in range(count + 1)]
    return tuple(pairwise(edges))


def slice_owners(islands: Sequence[int], count: int) -> tuple[int, ...]:
    """Return each slice's owner. Island j owns slice j if it is present.

    Slices of absent islands are assigned round-robin. A membership change thus moves few slices, which matters because a
    slice loses its residual when it moves.
    """
    spare = cycle(sorted(islands))
    return tuple(j if j in islands else next(spare) for j in range(count))


@dataclass(frozen=True, slots=True)
class Division:
    """The division of a payload among slice owners. ``owners`` and ``sizes`` give each slice's island and byte size."""

    owners: tuple[int, ...]
    sizes: tuple[int, ...]

    def of(self, island: int) -> tuple[int, ...]:
        """The slices that the island owns."""
        return tuple(j for j, owner in enumerate(self.owners) if owner == island)

    def nbytes(self, island: int) -> int:
        return sum(self.sizes[j] for j in self.of(island))

    def part(self, payload: torch.Tensor, island: int) -> torch.Tensor:
        """Return the island's slices of a payload, concatenated (uint8, 1-D)."""
        slices = torch.split(payload, list(self.sizes))
        mine = [slices[j] for j in self.of(island)] or [payload[:0]]
        return mine[0] if len(mine) == 1 else torch.cat(mine)

    def join(self, parts: Mapping[int, torch.Tensor]) -> torch.Tensor:
        """Reassemble a payload from each owner's ``part``."""
        slices: dict[int, torch.Tensor] = {}
        for island in set(self.owners):
            mine = self.of(island)
            ends = list(accumulate((self.sizes[j] for j in mine), initial=0))
            slices |= {
                j: parts[island][low:high] for j, (low, high) in zip(mine, pairwise(ends), strict=True)
            }
        payload = buffer_pool.empty(sum(self.sizes), torch.uint8)
        return torch.cat([slices[j] for j in range(len(self.sizes))], out=payload)


def group_tensors(sizes: Sequence[int], count: int) -> list[list[int]]:
    """Divide consecutive tensors into ``count`` slices of similar size, by their midpoints. Some slices may be empty."""
    groups: list[list[int]] = [[] for _ in range(count)]
    total = sum(sizes)
    for i, end in enumerate(accumulate(sizes)):
        groups[(2 * end - sizes[i]) * count // (2 * total + 1)].append(i)
    return groups


class Segment(NamedTuple):
    """Values ``start : stop`` of a channel (the delta or a moment), encoded on their own at byte ``offset``."""

    channel: str
    codec: Codec
    start: int
    stop: int
    offset: int


class Merger:
    """Computes the weighted mean. The exchange thread merges; the training thread reports each slot's outcome.

    An owner encodes its merged slices with ``result_codec``, by default the deltas' codec. A slice consists of one
    or more *ranges*, which are encoded separately. Each averaged buffer has ranges of its own, in float32.

    With error feedback, an owner adds the previous encoding error to each merged slice. That residual changes only on a
    commit, and is dropped when the slice changes owner. Tensors are replaced, never modified, so the threads do not race.
    """

    needs_owners = False
    """Whether the merged bits depend on the machine, so that islands cannot each compute them."""

    def __init__(
        self,
        codec: Codec,
        weight: Weight,
        fragments: Sequence[Fragment],
        slices: int,
        error_feedback: bool,
        run_id: str,
        island: int,
        result_codec: Codec | None = None,
    ) -> None:
        self._codec = codec
        self._result_codec = result_codec or codec
        self.weight: Weight = weight
        self._fragments = fragments
        self._slices = slices
        self._groups = [self._group(fragment) for fragment in fragments]
        self._plans = self.make_plans()
        self._result_plans = self._plans
        if result_codec is not None:
            self._result_plans = [self._plan(result_codec, fragment) for fragment in fragments]
        self._error_feedback = error_feedback and not self._result_codec.is_plain
        self._run_id = run_id
        self._island = island
        self._residuals: list[dict[int, torch.Tensor]] = [{} for _ in fragments]  # by range
        self._candidates: dict[int, tuple[int, dict[int, torch.Tensor]]] = {}  # fragment -> slot, by range

    def make_plans(self) -> list[SlicedPlan]:
        """Return new codec plans for the fragments' deltas."""
        return [self._plan(self._codec, fragment) for fragment in self._fragments]

    def _plan(self, codec: Codec, fragment: Fragment) -> SlicedPlan:
        return SlicedPlan(codec, self._ranges(fragment), fragment.buffer_edges)

    def _ranges(self, fragment: Fragment) -> Sequence[tuple[int, int]]:
        """Return the ranges of values that are encoded separately."""
        return [each for ranges in self._ranges_by_slice(fragment) for each in ranges]

    def _group(self, fragment: Fragment) -> list[list[int]]:
        """Return the indices of each slice's ranges."""
        indices = count()
        return [list(islice(indices, len(ranges))) for ranges in self._ranges_by_slice(fragment)]

    def _ranges_by_slice(self, fragment: Fragment) -> list[list[tuple[int, int]]]:
        edges = fragment.buffer_edges
        return [list(split_at(edges, *each)) for each in cut_slices(fragment.numel, self.unit, self._slices)]

    @property
    def unit(self) -> int:
        """Segments can be split at multiples of this many values."""
        return math.lcm(self._codec.unit, self._result_codec.unit)

    def segments(
        self, fragment: int, slot: int, result: bool = False, chosen: Collection[str] = ()
    ) -> list[Segment]:
        """Return the layout of an island's payload or of the slot's result. For ``chosen``, see ``MomentSchedule``."""
        plan = (self._result_plans if result else self._plans)[fragment]
        return [Segment(DELTA, s.plan.codec, s.start, s.stop, s.low) for s in plan.slices]

    def segments_of_size(self, fragment: int, slot: int, result: bool, nbytes: int) -> list[Segment]:
        """Like ``segments``, for a payload whose moments are not known yet. Only the channels' names may be wrong."""
        return self.segments(fragment, slot, result)

    def chosen_in(self, result: torch.Tensor) -> tuple[str, ...]:
        """Return the ``chosen`` moments of an encoded result."""
        return ()

    def weights_in(self, fragment: int, result: torch.Tensor) -> list[float] | None:
        """Return the weights of the payloads in a result that consists of several, or None."""
        return None

    def read_headers(self, fragment: int, result: torch.Tensor) -> tuple[int, ConsensusSums | None]:
        """Return the slot to pass to ``segments``, and the consensus if the result carries it."""
        return 0, None

    def pack(
        self, fragment: int, slot: int, delta: torch.Tensor, moments: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        """Build an island's payload from its encoded delta and the flat moments that the slot carries."""
        return delta

    def __call__(
        self, fragment: int, contributions: Sequence[Contribution], slot: int | None = None
    ) -> tuple[Merged, list[float]]:
        """Set up the weighted mean of whole payloads, which the outer step computes. Return it and the weights."""
        self._candidates.pop(fragment, None)
        return mean(contributions, self.weight, self._plans[fragment])

    def sizes(self, fragment: int, slot: int = 0, chosen: Collection[str] = ()) -> tuple[int, ...]:
        """Return the byte size of each encoded slice. A payload concatenates the slices."""
        return self._slice_bytes(fragment, self._plans[fragment])

    def result_sizes(self, fragment: int, slot: int, chosen: Collection[str] = ()) -> tuple[int, ...]:
        """Return the bytes of each slice of the result."""
        return self._slice_bytes(fragment, self._result_plans[fragment])

    def _slice_bytes(self, fragment: int, plan: SlicedPlan) -> tuple[int, ...]:
        return tuple(sum(plan.slices[j].nbytes for j in group) for group in self._groups[fragment])

    @timed("merge")
    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        """Merge and encode the slices that this island owns. Return (uint8 payload, weights).

        The contributions' payloads contain only these slices, concatenated.
        """
        plan = self._plans[fragment]
        ranges = [j for each in slices for j in self._groups[fragment][each]]
        shares = weights_of(contributions, self.weight)
        is_lossless = self._codec.is_plain and self._result_codec.is_plain
        if is_lossless and len(ranges) == len(plan.slices):  # the mean is its own encoding
            self._candidates[fragment] = (slot, {})
            merged, _ = mean(contributions, self.weight, plan)
            return merged.whole().view(torch.uint8), shares

        # Floating-point sums depend on their order.
        ordered = sorted(contributions, key=lambda c: c.island)
        ordered_shares = weights_of(ordered, self.weight)
        sources = [plan.slices[j] for j in ranges]
        results = [self._result_plans[fragment].slices[j] for j in ranges]
        source_bytes = [source.nbytes for source in sources]
        result_bytes = [result.nbytes for result in results]
        received = [torch.split(contribution.payload, source_bytes) for contribution in ordered]
        encoded = buffer_pool.empty(sum(result_bytes), torch.uint8)
        buffers = torch.split(encoded, result_bytes)

        kept = self._residuals[fragment]
        candidates: dict[int, torch.Tensor] = {}
        pairs = []
        for place, j in enumerate(ranges):
            result = results[place]
            if self._error_feedback and result.nbytes:  # a fragment of few units leaves some slices empty
                candidates[j] = buffer_pool.empty(result.plan.numel)
            payloads = [parts[place] for parts in received]
            weighted_mean = Sum(sources[place].plan, payloads, ordered_shares, slice(0, result.plan.numel))
            to = Destination(result.plan, buffers[place], result.start, candidates.get(j), kept.get(j))
            pairs.append((weighted_mean, to))

        # Number merged fragments after the deltas, so that no noise is reused.
        seed = noise_seed(self._run_id, slot, len(self._plans) + fragment, self._island)
        encode_sums(pairs, seed)  # fuses the decoding, the mean and the encoding of each tile
        self._candidates[fragment] = (slot, candidates)
        return encoded, shares

    @timed("merge")
    def decode(self, fragment: int, payload: torch.Tensor, lazily: bool = False) -> Merged:
        """Decode the merged delta from the owners' encoded slices, or ``lazily`` let the outer step do that tile by tile."""
        plan = self._result_plans[fragment]
        delta = buffer_pool.empty(plan.numel, plan.dtype)
        merged = Merged(delta, plan.sum_by_pieces([payload], None, delta))
        return merged if lazily else Merged.of(merged.whole())

    def settle(self, fragment: int, slot: int, committed: bool) -> None:
        """Finalize a slot. After a sliced merge, keep residuals only for the slices that this island owned."""
        merged_in, candidates = self._candidates.pop(fragment, (None, {}))
        if committed and merged_in == slot:
            self._residuals[fragment] = candidates

    def propose(self, fragment: int, slot: int, residuals: Mapping[str, torch.Tensor]) -> None:
        """Record candidate residuals from an ``own`` call made elsewhere, keyed as in ``residuals``."""
        names = {self._name(fragment, j): j for j in range(len(self._plans[fragment].slices))}
        self._candidates[fragment] = (slot, {names[name]: residual for name, residual in residuals.items()})

    def kept(self, fragment: int) -> dict[str, torch.Tensor]:
        """Return ``residuals`` for one fragment."""
        return {self._name(fragment, j): residual for j, residual in self._residuals[fragment].items()}

    def reset(self, fragment: int) -> None:
        """Drop a fragment's residuals after a heal, because its slices may have had other owners."""
        self._candidates.pop(fragment, None)
        self._residuals[fragment] = {}

    def residuals(self) -> dict[str, torch.Tensor]:
        """Return the slice residuals to checkpoint, keyed ``residual.<fragment>[start:stop]``."""
        return {name: kept for f in range(len(self._plans)) for name, kept in self.kept(f).items()}

    def restore(self, tensors: dict[str, torch.Tensor]) -> None:
        """Load residuals. Missing or differently split slices start without one. Raises ValueError on a wrong length."""
        for f, plan in enumerate(self._plans):
            names = {j: self._name(f, j) for j in range(len(plan.slices))}
            self._residuals[f] = {j: tensors[name] for j, name in names.items() if name in tensors}
            for j, residual in self._residuals[f].items():
                if residual.shape != (plan.slices[j].plan.numel,):
                    raise ValueError(f"{names[j]} has {residual.numel()} values")

    def _name(self, fragment: int, j: int) -> str:
        part = self._plans[fragment].slices[j]
        return f"residual.{fragment}[{part.start}:{part.stop}]"


class ForwardingMerger(Merger):
    """A ``Merger`` that never encodes the mean. Fragments are not sliced, so peers exchange whole payloads.

    The result is exact: the islands' payloads and their weights, from which every island computes the mean itself. With a
    sparse codec, this is a compact form of the union of the islands' entries. Layout, for n contributions in the order of
    their islands: n payloads, then n weights (little-endian float64).
    """

    def __init__(
        self, codec: Codec, weight: Weight, fragments: Sequence[Fragment], run_id: str, island: int
    ) -> None:
        super().__init__(codec, weight, fragments, 1, False, run_id, island)

    @timed("merge")
    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        ordered = sorted(contributions, key=lambda c: c.island)
        weights = bytearray().join(map(_PACKED_WEIGHT.pack, weights_of(ordered, self.weight)))
        parts = [*(c.payload for c in ordered), torch.frombuffer(weights, dtype=torch.uint8)]
        result = buffer_pool.empty(sum(part.nbytes for part in parts), torch.uint8)
        self._candidates[fragment] = (slot, {})
        return torch.cat(parts, out=result), weights_of(contributions, self.weight)

    def decode(self, fragment: int, payload: torch.Tensor, lazily: bool = False) -> Merged:
        plan = self._plans[fragment]
        weights = self.weights_in(fragment, payload)
        payloads = torch.split(payload, plan.nbytes)[: len(weights)]
        delta = buffer_pool.empty(plan.numel, plan.dtype)
        return Merged(delta, plan.sum_by_pieces(payloads, weights, delta))

    def weights_in(self, fragment: int, result: torch.Tensor) -> list[float]:
        """Raises ValueError if the result has an impossible size. An impossible weight becomes NaN, which fails the slot."""
        start = result.nbytes - self._count(fragment, result.nbytes) * _PACKED_WEIGHT.size
        weights = _PACKED_WEIGHT.iter_unpack(read_bytes(result, start, result.nbytes))
        return [weight if 0 <= weight <= 1 else float("nan") for (weight,) in weights]

    def segments_of_size(self, fragment: int, slot: int, result: bool, nbytes: int) -> list[Segment]:
        plan = self._plans[fragment]
        count = self._count(fragment, nbytes) if result else 1
        segments = self.segments(fragment, slot)
        return [s._replace(offset=s.offset + i * plan.nbytes) for i in range(count) for s in segments]

    def _count(self, fragment: int, nbytes: int) -> int:
        each = self._plans[fragment].nbytes + _PACKED_WEIGHT.size
        if nbytes < each or nbytes % each:
            raise ValueError(f"a result of {nbytes} bytes does not consist of contributions of {each} bytes")
        return nbytes // each
