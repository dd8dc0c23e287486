"""An exact result: the islands' payloads and their weights, from which every island computes the mean itself.

With a sparse codec, this is a compact form of the union of the islands' entries. Layout, for n contributions in the order of
their islands: n payloads, then n weights (little-endian float64).
"""

import struct
from collections.abc import Sequence

import torch

from torchtitan_diloco.outer.codec import Codec
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.merge.merger import Merger, Segment
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged, weights_of
from torchtitan_diloco.outer.sharded import read_bytes
from torchtitan_diloco.outer.shares import Weight

WEIGHT = struct.Struct("<d")


class ForwardingMerger(Merger):
    """A ``Merger`` that never encodes the mean. Fragments are not sliced, so peers exchange whole payloads."""

    def __init__(
        self, codec: Codec, weight: Weight, fragments: Sequence[Fragment], run_id: str, island: int
    ) -> None:
        super().__init__(codec, weight, fragments, 1, False, run_id, island)

    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        ordered = sorted(contributions, key=lambda c: c.island)
        weights = bytearray().join(map(WEIGHT.pack, weights_of(ordered, self._weight)))
        parts = [*(c.payload for c in ordered), torch.frombuffer(weights, dtype=torch.uint8)]
        result = buffer_pool.empty(sum(part.nbytes for part in parts), torch.uint8)
        self._candidates[fragment] = (slot, {})
        return torch.cat(parts, out=result), weights_of(contributions, self._weight)

    def decode(self, fragment: int, payload: torch.Tensor, lazily: bool = False) -> Merged:
        plan, weights = self._plans[fragment], self.weights_in(fragment, payload)
        payloads = torch.split(payload, plan.nbytes)[: len(weights)]
        delta = buffer_pool.empty(plan.numel, plan.dtype)
        return Merged(delta, plan.sum_by_pieces(payloads, weights, delta))

    def weights_in(self, fragment: int, result: torch.Tensor) -> list[float]:
        """Raises ValueError if the result has an impossible size. An impossible weight becomes NaN, which fails the slot."""
        start = result.nbytes - self._count(fragment, result.nbytes) * WEIGHT.size
        weights = WEIGHT.iter_unpack(read_bytes(result, start, result.nbytes))
        return [weight if 0 <= weight <= 1 else float("nan") for (weight,) in weights]

    def segments_of_size(self, fragment: int, slot: int, result: bool, nbytes: int) -> list[Segment]:
        plan, count = self._plans[fragment], self._count(fragment, nbytes) if result else 1
        segments = self.segments(fragment, slot)
        return [s._replace(offset=s.offset + i * plan.nbytes) for i in range(count) for s in segments]

    def _count(self, fragment: int, nbytes: int) -> int:
        each = self._plans[fragment].nbytes + WEIGHT.size
        if nbytes < each or nbytes % each:
            raise ValueError(f"a result of {nbytes} bytes does not consist of contributions of {each} bytes")
        return nbytes // each
