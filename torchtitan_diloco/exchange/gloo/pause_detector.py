"""Detect process stalls caused by a stop signal, machine suspension or CPU starvation."""

from collections.abc import Callable

from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading, time

BEAT_S = 0.2


class PauseDetector:
    """Heartbeat thread that detects gaps between its own ticks.

    It runs on rank 0. ``stopped`` stays true until ``on_gap`` has returned, so no thread misses a stall.

    Args:
        limit_s: Minimum duration of a stall.
        on_gap: Called from the thread after a stall, with its duration in seconds.
        awake: Whether the processes that this one depends on are running.
        clock: Time source, replaced in tests.
        wait: Sleeps and returns whether to exit; replaced in tests.
    """

    def __init__(
        self,
        limit_s: float,
        on_gap: Callable[[float], None],
        clock: Callable[[], float] = time.monotonic,
        wait: Callable[[float], bool] | None = None,
        awake: Callable[[], bool] = lambda: True,
    ) -> None:
        self._limit_s = limit_s
        self._on_gap = on_gap
        self._clock = clock
        self._awake = awake
        self._at = float("inf")  # time of the last heartbeat
        self._stop = threading.Event()
        self._wait = wait or self._stop.wait

    def start(self) -> None:
        start_thread("pulse", self.run, on_failure=end_training_unless(self._stop.is_set))

    def run(self) -> None:
        self._at = self._clock()
        while not self._wait(BEAT_S):
            if not self._awake():
                continue  # another rank's stall counts as this process's
            now = self._clock()
            if now - self._at >= self._limit_s:
                self._on_gap(now - self._at)
            self._at = now

    def stopped(self) -> bool:
        """Whether the last heartbeat is overdue. Lets other threads see a stall before the detector thread wakes."""
        return not self._stop.is_set() and self._clock() - self._at >= self._limit_s

    def stop(self) -> None:
        self._stop.set()
