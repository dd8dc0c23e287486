"""Ends an island whose training stands still. Nobody may look for days, and the next job of its chain goes on.

The training loop asks between any two inner steps, and every half second while it waits for others, whether it is to stop
(``drain.py``). As long as it asks, it is alive.
"""

import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.observe.stacks import LOOK_S as STACKS_S
from torchtitan_diloco.observe.stacks import REQUEST

logger = logging.getLogger(__name__)

LOOK_S = 10.0
UNHURRIED = ("start-up", "validation", "checkpoint write")
"""What takes as long as it takes."""
MOVES = 3
"""Looks that have seen inner steps go on, before they are expected to: the first ones compile the model."""
SLOWER = 5
"""A step, or a wait, may take so many times as long as the longest before it."""


class Watchdog:
    """Of one rank. limit_s: how long its loop may be silent at least."""

    def __init__(self, flag: DrainFlag, limit_s: float) -> None:
        self._flag, self._limit_s = flag, limit_s
        self._asked = flag.asked
        self._moves = 0
        self._silent_s = self._longest_s = 0.0

    def look(self, since_s: float) -> float:
        """Seconds for which the loop has been silent, if that is too long, else 0. since_s: since the last look."""
        flag = self._flag
        if (
            flag.reason or flag.doing in UNHURRIED
        ):  # once it leaves, its own time-outs and Slurm's limit count
            self._silent_s = 0.0
        elif flag.asked == self._asked:
            # After a longer pause of this thread, the whole process was stopped.
            self._silent_s += min(since_s, 2 * LOOK_S)
        else:
            self._moves += flag.doing == "inner step"
            if self._moves >= MOVES:
                self._longest_s = max(self._longest_s, self._silent_s)
            self._silent_s = 0.0
        self._asked = flag.asked
        late = self._silent_s > max(self._limit_s, SLOWER * self._longest_s)
        return self._silent_s if late and self._moves >= MOVES else 0.0


@contextmanager
def watched(flag: DrainFlag, limit_s: float, folder: Path, trace: Trace) -> Iterator[None]:
    """Inside, a loop that falls silent ends the process. folder: of the island. limit_s: 0 = never."""
    over = threading.Event()

    def watch() -> None:
        dog, last = Watchdog(flag, limit_s), time.monotonic()
        while not over.wait(LOOK_S):
            now = time.monotonic()
            if silent_s := dog.look(now - last):
                # It may be the file system that everything waits for.
                teller = threading.Thread(target=tell, args=(silent_s, folder, trace), daemon=True)
                teller.start()
                teller.join(5 * STACKS_S)
                os._exit(1)
            last = now

    if limit_s:
        threading.Thread(target=watch, daemon=True, name="watchdog").start()
    try:
        yield
    finally:
        over.set()


def tell(silent_s: float, folder: Path, trace: Trace) -> None:
    """Have all ranks write down their stacks, and say why this one ends."""
    (folder / REQUEST).touch()
    words = (
        f"training has stood still for {silent_s:.0f} s (island.stuck_after_s), so this island ends; the next start goes on "
        f"from its newest checkpoint, and {folder}/logs/stacks-rank-*.txt show where each rank stood"
    )
    logger.error("%s", words)
    trace.event("error", kind="stuck", message=words)
    time.sleep(2 * STACKS_S)
