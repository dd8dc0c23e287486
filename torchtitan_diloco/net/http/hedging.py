"""Repeat short, latency-sensitive requests on another connection while the first has no response."""

import contextlib
import queue
from collections.abc import Callable, Iterable
from concurrent.futures import Future

from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.util.runtime import in_background

LINES = 4
AFTER_S = 0.15


class Hedge[Line]:
    """Hedged requests (Dean and Barroso, The Tail at Scale, 2013).

    A saturated link loses packets, and each repeated loss doubles TCP's retransmission timeout, soon to seconds. Another
    connection has its own timer.

    Args:
        lines: One connection each, used in turn so that all stay open.
        after_s: Delay before the request is repeated.
    """

    def __init__(self, lines: Iterable[Line], after_s: float = AFTER_S) -> None:
        self._after_s = after_s
        self._idle: queue.SimpleQueue[Line] = queue.SimpleQueue()
        for line in lines:
            self._idle.put(line)
        self._lines = self._idle.qsize()

    def ask[Answer](self, question: Callable[[Line], Answer]) -> Answer:
        """Return the first response. ``question`` must be idempotent and have its own timeout.

        Raises Unreachable if all attempts do, of which there are at most as many as connections.
        Other errors from ``question`` propagate.
        """
        answers: queue.SimpleQueue[Future[Answer]] = queue.SimpleQueue()
        line: Line | None = self._idle.get()
        asked = attempts = 0
        while True:
            if line is not None:
                in_background(self._once, question, line, name="hedge").add_done_callback(answers.put)
                asked += 1
                attempts += 1
            line = None
            try:
                answer = answers.get(timeout=self._after_s)
            except queue.Empty:
                with contextlib.suppress(queue.Empty):
                    line = self._idle.get_nowait() if attempts < self._lines else None
                continue
            asked -= 1
            if not isinstance(answer.exception(), Unreachable) or not asked:
                return answer.result()

    def _once[Answer](self, question: Callable[[Line], Answer], line: Line) -> Answer:
        try:
            return question(line)
        finally:
            self._idle.put(line)
