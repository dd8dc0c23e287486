"""A plan that encodes slices separately, so that each can go to a different island."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from torchtitan_diloco.outer.buffers import Edges, is_averaged
from torchtitan_diloco.outer.codec.codec import Codec, Plan, check_flat
from torchtitan_diloco.outer.codec.plain import Float32
from torchtitan_diloco.outer.kernels.tiles import Job, LazyTiles, Values

LOSSLESS = Float32()


@dataclass(frozen=True, slots=True)
class Slice:
    """Values ``start : stop`` of the tensor, at bytes ``low : high`` of the encoding."""

    start: int
    stop: int
    low: int
    high: int
    plan: Plan

    @property
    def nbytes(self) -> int:
        return self.high - self.low


class SlicedPlan:
    """A ``Plan`` whose encoding concatenates those of the slices.

    If the slices meet at multiples of the codec's unit, it decodes to the same values as an unsliced plan. With one slice,
    the bytes are identical too.
    """

    def __init__(self, codec: Codec, ranges: Sequence[tuple[int, int]], buffers: Edges = ()) -> None:
        """Prepare slices for ``ranges``, which are contiguous from 0. Those within averaged ``buffers`` are float32."""
        plans = {stop - start: codec.prepare(stop - start) for start, stop in ranges}
        self.codec = codec
        self.dtype = torch.float32
        self.numel = ranges[-1][1]
        slices, low = [], 0
        for start, stop in ranges:
            plan = LOSSLESS.prepare(stop - start) if is_averaged(buffers, start) else plans[stop - start]
            slices.append(Slice(start, stop, low, low + plan.nbytes, plan))
            low += plan.nbytes
        self.slices = tuple(slices)
        self.nbytes = low
        self.in_place = codec.is_plain  # as in ``Plan``

    def encode(
        self,
        values: torch.Tensor | Values,
        buffer: torch.Tensor,
        seed: int | None = None,
        error: torch.Tensor | None = None,
    ) -> None:
        """As ``Plan.encode``."""
        self.check(values, buffer, seed)
        if error is not None:
            check_flat(error, torch.float32, self.numel)
        for s in self.slices:
            lost = None if error is None else error[s.start : s.stop]
            mine = values[s.start : s.stop] if isinstance(values, torch.Tensor) else values
            s.plan.encode(mine, buffer[s.low : s.high], seed, lost, first=s.start)

    def decode(self, buffer: torch.Tensor, out: torch.Tensor) -> None:
        """As ``Plan.decode``."""
        self.sum_by_pieces([buffer], None, out).finish()

    def weighted_sum(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float], out: torch.Tensor
    ) -> None:
        """As ``Plan.weighted_sum``."""
        self.sum_by_pieces(buffers, shares, out).finish()

    def sum_by_pieces(
        self, buffers: Sequence[torch.Tensor], shares: Sequence[float] | None, out: torch.Tensor
    ) -> LazyTiles:
        """As ``Plan.sum_by_pieces``."""
        for buffer in buffers:
            check_flat(buffer, torch.uint8, self.nbytes)
        check_flat(out, torch.float32, self.numel)
        jobs: list[Job] = []
        for s in self.slices:
            parts = [buffer[s.low : s.high] for buffer in buffers]
            jobs += s.plan.sum_by_pieces(parts, shares, out[s.start : s.stop]).take(s.start)
        return LazyTiles(jobs)

    def check(self, values: torch.Tensor | Values, buffer: torch.Tensor, seed: int | None) -> None:
        """Raise ValueError where ``encode`` would."""
        if isinstance(values, torch.Tensor):
            check_flat(values, torch.float32, self.numel)
        check_flat(buffer, torch.uint8, self.nbytes)
        if self.codec.stochastic and seed is None:
            raise ValueError("stochastic rounding needs a seed")
