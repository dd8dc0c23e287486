"""Split long tensors into cache-sized tiles, so that a sequence of operations reads memory once."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator

import torch

from torchtitan_diloco.outer.kernels.threads import spread

PIECE = 1 << 18
"""Elements per tile and thread: small enough for the cache, large enough to amortize call overhead.

1 MB of float32. Merging and stepping 50 million values took 14 to 22 % longer with half of it, as long with twice as many (2
cores with 1 MB of second-level cache each, 32 MB of third).
"""


def piece_length() -> int:
    """Return the tile size across all of torch's threads."""
    return PIECE * torch.get_num_threads()


def pieces(whole: slice) -> Iterator[slice]:
    """Split ``whole`` into tiles. The last may be shorter."""
    for start in range(whole.start, whole.stop, piece_length()):
        yield slice(start, min(start + piece_length(), whole.stop))


Job = tuple[slice, Callable[[], None]]
"""A range of a tensor, and the function that computes its values on any thread."""


class LazyTiles(Iterator[slice]):
    """Consecutive tiles that are computed on demand: one by one through iteration, or on all threads."""

    def __init__(self, jobs: Iterable[Job]) -> None:
        self._jobs = deque(jobs)

    def __next__(self) -> slice:
        if not self._jobs:
            raise StopIteration
        here, fill = self._jobs.popleft()
        fill()
        return here

    def take(self, offset: int = 0) -> list[Job]:
        """Hand over the tiles that have not been computed, with ``offset`` added to their ranges."""
        jobs, self._jobs = self._jobs, deque()
        return [(slice(here.start + offset, here.stop + offset), fill) for here, fill in jobs]

    def finish(self) -> None:
        """Compute the remaining tiles on all threads."""
        jobs = self.take()
        spread(lambda job: job[1](), jobs, sum(here.stop - here.start for here, _ in jobs))


def regrouped(jobs: Iterable[Job], numel: int) -> list[tuple[slice, list[Callable[[], None]]]]:
    """Cover ``numel`` values with tiles, each with the functions that compute it. Short jobs share a tile.

    The values before the first job are complete.
    """
    tiles: list[tuple[slice, list[Callable[[], None]]]] = []
    for here, fill in jobs:
        if tiles and here.stop - tiles[-1][0].start <= PIECE:
            tiles[-1] = slice(tiles[-1][0].start, here.stop), [*tiles[-1][1], fill]
        else:
            tiles.append((here, [fill]))
    done = tiles[0][0].start if tiles else numel
    return [*((slice(start, min(start + PIECE, done)), []) for start in range(0, done, PIECE)), *tiles]
