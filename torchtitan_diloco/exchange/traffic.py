"""Network traffic accounting for open slots."""

import math
from collections.abc import Callable

from torchtitan_diloco.util.runtime import threading, time

QUIET_S = 5.0  # shortest transfer pause that is reported


class TransferProgress:
    """Progress of a transfer of ``total`` bytes, shown in MB (1e6 bytes) and MB/s. ``before``: bytes already present."""

    def __init__(self, total: int, before: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        self.total = total
        self.moved = before
        self._before = before
        self._clock = clock
        self._began = clock()
        self._last = self._began

    def reach(self, moved: int) -> None:
        """Set the number of bytes transferred so far."""
        if moved > self.moved:
            self.moved = moved
            self._last = self._clock()

    @property
    def quiet_s(self) -> float:
        return self._clock() - self._last

    def __str__(self) -> str:
        words = f"{self.moved / 1e6:.1f} of {max(self.total, self.moved) / 1e6:.1f} MB"
        if self._last > self._began:
            words += f" at {(self.moved - self._before) / 1e6 / (self._last - self._began):.2f} MB/s"
        if self.moved < self.total and self.quiet_s > QUIET_S:
            words += f", nothing for {self.quiet_s:.0f} s"
        return words


class Traffic:
    """Payload bytes by slot, from its offer to its end, those of broken attempts included. Thread-safe.

    Headers of TCP and IP and the control messages of a slot (about 1 KB each) are not in it.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._open: dict[int, list[int]] = {}  # slot -> bytes sent, bytes received
        # By slot: its latest transfer, and the bytes moved before that.
        self._moving: dict[int, tuple[TransferProgress, int]] = {}

    def open(self, slot: int) -> None:
        with self._lock:
            self._open[slot] = [0, 0]

    def expect(self, slot: int, total: int) -> None:
        """Start tracking a transfer of ``total`` bytes, counting both directions."""
        with self._lock:
            if slot in self._open:
                self._moving[slot] = (TransferProgress(total, clock=self._clock), sum(self._open[slot]))

    def add(self, slot: int, sent: int = 0, received: int = 0) -> None:
        """Count transferred bytes. Closed slots are ignored, since an aborted attempt may finish late."""
        with self._lock:
            if slot in self._open:
                self._open[slot][0] += sent
                self._open[slot][1] += received
                if slot in self._moving:
                    moving, before = self._moving[slot]
                    moving.reach(sum(self._open[slot]) - before)

    def progress(self, slot: int | None) -> str:
        """Describe the progress of the slot's latest transfer; "" if there is none."""
        with self._lock:
            return str(self._moving[slot][0]) if slot in self._moving else ""

    def quiet_s(self, slot: int) -> float:
        """Return the seconds since the slot's latest transfer began or moved a byte; infinity if there is none."""
        with self._lock:
            return self._moving[slot][0].quiet_s if slot in self._moving else math.inf

    def close(self, slot: int) -> tuple[int, int]:
        """Stop tracking the slot and return its bytes (sent, received)."""
        with self._lock:
            self._moving.pop(slot, None)
            sent, received = self._open.pop(slot)
            return sent, received
