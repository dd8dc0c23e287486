"""Reassemble chunks that arrive out of order, possibly duplicated, over several connections."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import torch
import xxhash

from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.outer.kernels import buffer_pool


class Upload:
    """Receive buffer for a payload or tensor. Any thread may call ``put``; one thread calls the other methods."""

    def __init__(self, nbytes: int, into: torch.Tensor | None = None) -> None:
        """Receive into a given flat tensor, or into new memory. Raises RequestError when there is no memory for it."""
        self.nbytes = nbytes
        try:
            self.data = buffer_pool.empty(nbytes, torch.uint8) if into is None else into.view(torch.uint8)
        except (OSError, MemoryError, RuntimeError) as error:
            raise RequestError("refused", f"the hub has no memory for {nbytes} bytes: {error}") from None
        self._here: list[tuple[int, int]] = []  # received ranges, sorted and disjoint
        self._frozen: list[tuple[int, int]] = []
        self._writing = threading.Lock()  # a range that is frozen or received must not be written any more

    def check(self, offset: int, size: int) -> None:
        """Raise ValueError if the range is out of bounds."""
        if not 0 <= offset < offset + size <= self.nbytes:
            raise ValueError(f"bytes {offset} to {offset + size} lie outside of {self.nbytes}")

    def put(self, offset: int, piece: bytes | memoryview) -> None:
        """Write part of a chunk without overwriting received ranges. It counts as received after ``add``.

        Raises ValueError if it is out of bounds.
        """
        stop = offset + len(piece)
        if not 0 <= offset <= stop <= self.nbytes:
            raise ValueError(f"bytes {offset} to {stop} lie outside of {self.nbytes}")
        target = self.data.numpy().data
        with self._writing:
            writable = [(max(offset, a), min(stop, b)) for a, b in self.missing() if a < stop and offset < b]
            for first, last in self._frozen:
                writable = [
                    (c, d) for a, b in writable for c, d in ((a, min(b, first)), (max(a, last), b)) if c < d
                ]
            for low, high in writable:
                target[low:high] = piece[low - offset : high - offset]

    @property
    def place(self) -> str:
        """Alternative upload address; empty for the hub itself."""
        return ""

    def values(self) -> torch.Tensor:
        """Return the received data as a state tensor."""
        return self.data.view(torch.float32)

    def room(self, start: int, stop: int) -> memoryview:
        """Return a view of a byte range."""
        return self.data.numpy().data[start:stop]

    def checksum(self, start: int, stop: int) -> str:
        """Return the XXH3-64 (hex) of the range's current content."""
        return xxhash.xxh3_64_hexdigest(self.room(start, stop))

    @contextmanager
    def frozen(self, start: int, stop: int) -> Iterator[None]:
        """Protect a range from ``put`` while another thread verifies it."""
        with self._writing:
            self._frozen.append((start, stop))
        try:
            yield
        finally:
            with self._writing:
                self._frozen.remove((start, stop))

    def add(self, start: int, stop: int) -> None:
        """Mark a range as received and verified."""
        apart = [(a, b) for a, b in self._here if b < start or a > stop]
        touching = [(a, b) for a, b in self._here if b >= start and a <= stop]
        merged = (min([start, *(a for a, _ in touching)]), max([stop, *(b for _, b in touching)]))
        with self._writing:
            self._here = sorted([*apart, merged])

    def missing(self) -> list[tuple[int, int]]:
        """Ranges that have not arrived."""
        gaps, at = [], 0
        for start, stop in self._here:
            if start > at:
                gaps.append((at, start))
            at = max(at, stop)
        return [*gaps, (at, self.nbytes)] if at < self.nbytes else gaps

    @property
    def arrived_bytes(self) -> int:
        """Number of bytes that have arrived."""
        return self.nbytes - sum(stop - start for start, stop in self.missing())

    @property
    def complete(self) -> bool:
        return not self.missing()
