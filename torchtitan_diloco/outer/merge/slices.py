"""Split fragments into slices, and assign each slice to the island that merges it.

Up to ``FEW`` islands exchange whole b-byte payloads, so each of M islands sends (M - 1) b. With more, each slice's owner
gathers, merges, re-encodes and broadcasts it, for 2 (M - 1) / M b. The split is fixed for a run, because a delta is encoded
before the participants are known.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, cycle, pairwise

import torch

from torchtitan_diloco.outer.kernels import buffer_pool

FEW = 4
"""Most islands that exchange whole payloads, which takes one quantisation instead of two and few extra bytes."""


def count_for(islands: int) -> int:
    """Return the number of slices per fragment for ``islands`` initial members; 1 means unsliced."""
    return islands if islands > FEW else 1


def cut(numel: int, unit: int, count: int) -> tuple[tuple[int, int], ...]:
    """``count`` ranges of nearly equal length that make up ``numel`` values, cut at multiples of ``unit``.

    Some are empty where there are fewer units than slices.
    """
    units = -(-numel // unit)
    edges = [min(numel, units * j // count * unit) for j in range(count + 1)]
    return tuple(pairwise(edges))


def owners(islands: Sequence[int], count: int) -> tuple[int, ...]:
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
