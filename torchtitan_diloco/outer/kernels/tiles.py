"""Split long tensors into cache-sized tiles, so that a sequence of operations reads memory once."""

from collections.abc import Iterator

import torch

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
