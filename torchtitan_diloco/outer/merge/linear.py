"""Merge by the mean or RDA straight from the encoded deltas, tile by tile on all threads.

Both rules give a weighted sum of the deltas, so no delta is ever decoded as a whole. RDA first reads the encodings twice, for
the norms that determine its shares. The bits of the result depend neither on the thread count nor on whether the kernels
are compiled.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch

from torchtitan_diloco.outer.codec import Plan
from torchtitan_diloco.outer.kernels.tiles import spread
from torchtitan_diloco.outer.merge.rules import NOISE

LARGEST = torch.finfo(torch.float32).max


@dataclass(frozen=True, slots=True)
class Sum:
    """The values ``part`` of the weighted sum of ``payloads``, which ``plan`` decodes."""

    plan: Plan
    payloads: Sequence[torch.Tensor]
    shares: Sequence[float]
    part: slice

    @property
    def numel(self) -> int:
        return int(self.part.stop - self.part.start)

    def read(self, here: slice, out: torch.Tensor) -> None:
        self.plan.sum_tile(here, self.payloads, self.shares, out)


@dataclass(frozen=True, slots=True)
class Destination:
    """Where a sum is encoded. The tensors are as long as the whole of ``plan``.

    Attributes:
        first: See ``Plan.encode``.
        error: Receives the encoding error, for error feedback.
        carried: The previous error, which is added first.
    """

    plan: Plan
    buffer: torch.Tensor
    first: int
    error: torch.Tensor | None = None
    carried: torch.Tensor | None = None


def radial(means: Sequence[Sum]) -> list[Sum]:
    """Turn weighted means into the sums that ``rules.rda`` gives, up to rounding."""
    sums = [_without_zero_shares(each) for each in means]
    several = [i for i, each in enumerate(sums) if len(each.shares) > 1]  # RDA leaves a lone delta as it is
    radii = iter(
        _norms([replace(sums[i], payloads=[p], shares=[1.0]) for i in several for p in sums[i].payloads])
    )
    directions = []
    mean_radii = []
    for i in several:
        pairs = [(weight, next(radii)) for weight in sums[i].shares]
        directions.append(replace(sums[i], shares=[w / radius if radius else 0.0 for w, radius in pairs]))
        mean_radii.append(math.fsum(weight * radius for weight, radius in pairs))
    for i, direction, radius, length in zip(several, directions, mean_radii, _norms(directions), strict=True):
        if not length < NOISE:  # NaN must reach the result, which fails the slot
            shares = [share * radius / length for share in direction.shares]
            sums[i] = replace(direction, shares=[math.inf if share > LARGEST else share for share in shares])
    return sums


def encode_sums(pairs: Sequence[tuple[Sum, Destination]], seed: int) -> None:
    """Compute and encode the sums. Each part must begin at a multiple of both codecs' units."""

    def encode(job: tuple[Sum, Destination, slice]) -> None:
        source, to, here = job
        if to.error is None:
            return to.plan.encode_tile(here, partial(source.read, here), to.buffer, seed, first=to.first)
        source.read(here, values := to.error[here])
        if to.carried is not None:
            values += to.carried[here]
        to.plan.encode_tile(here, values, to.buffer, seed, values, to.first)

    jobs = [(s, to, here) for s, to in pairs for here in s.plan.tiles(s.part, to.plan.codec.unit)]
    spread(encode, jobs, sum(source.numel for source, _ in pairs))


def decode_sums(sums: Sequence[Sum], out: torch.Tensor) -> None:
    """Write the sums, which are the parts of one tensor, to ``out``."""
    jobs = [(each, here) for each in sums for here in each.plan.tiles(each.part)]
    spread(lambda job: job[0].read(job[1], out[job[1]]), jobs, out.numel())


def _norms(sums: Sequence[Sum]) -> list[float]:
    def square(job: tuple[Sum, slice]) -> float:
        each, here = job
        return each.plan.square_tile(here, each.payloads, each.shares)

    tiles = [[(each, here) for here in each.plan.tiles(each.part)] for each in sums]
    squares = iter(spread(square, [job for jobs in tiles for job in jobs], sum(each.numel for each in sums)))
    return [math.sqrt(math.fsum(next(squares) for _ in jobs)) for jobs in tiles]


def _without_zero_shares(mean: Sum) -> Sum:
    kept = [k for k, share in enumerate(mean.shares) if share > 0]
    return replace(mean, payloads=[mean.payloads[k] for k in kept], shares=[mean.shares[k] for k in kept])
