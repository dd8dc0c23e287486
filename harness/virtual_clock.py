"""A deterministic clock for blocking code. Tasks are threads, of which exactly one runs at a time."""

import heapq
import itertools
import threading
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(eq=False)
class _Waiter:
    until: float
    ready: Callable[[], object]
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))


class VirtualClock:
    """Stands in for the ``time`` module. ``after_event`` runs after each timer and whenever a task blocks."""

    def __init__(self, after_event: Callable[[], None]) -> None:
        self.now, self.in_task = 0.0, True
        self._after_event = after_event
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._waiters: list[_Waiter] = []
        self._main: _Waiter | None = None
        self._error: BaseException | None = None

    def monotonic(self) -> float:
        return self.now

    time = monotonic

    def at(self, when: float, call: Callable[[], object] = lambda: None) -> None:
        """Set a timer. ``call`` must not block."""
        heapq.heappush(self._timers, (when, next(self._order), call))

    def spawn(self, task: Callable[[], object]) -> None:
        waiter = _Waiter(self.now, lambda: False)
        self._waiters.append(waiter)

        def run() -> None:
            waiter.turn.acquire()
            try:
                task()
                self._next().turn.release()
            except BaseException as error:  # noqa: BLE001 - raised by ``run``
                self._error = error
                self._main.turn.release()

        threading.Thread(target=run, daemon=True).start()

    def sleep(self, seconds: float, ready: Callable[[], object] = lambda: False) -> None:
        """Block the calling task for ``seconds``, or until ``ready()``."""
        self._block(_Waiter(self.now + seconds, ready))

    def run(self, seconds: float, ready: Callable[[], object] = lambda: False) -> None:
        """``sleep`` for the main thread. Raises the first error of any task."""
        self._main = _Waiter(self.now + seconds, ready)
        self._block(self._main)
        if self._error is not None:
            raise self._error

    def _block(self, waiter: _Waiter) -> None:
        self._waiters.append(waiter)
        if (chosen := self._next()) is not waiter:
            chosen.turn.release()
            waiter.turn.acquire()

    def _next(self) -> _Waiter:
        self.in_task = False
        while True:
            self._after_event()
            chosen = next((waiter for waiter in self._waiters if waiter.ready()), None)
            if chosen is None:
                chosen = min(self._waiters, key=lambda waiter: waiter.until)
                if self._timers and self._timers[0][0] <= chosen.until:
                    when, _, call = heapq.heappop(self._timers)
                    self.now = max(self.now, when)
                    call()
                    continue
                self.now = max(self.now, chosen.until)
            self._waiters.remove(chosen)
            self.in_task = True
            return chosen
