"""Terminate an island whose training has stalled, so that its job can restart it, and dump its threads' stacks.

The heartbeat is the training loop's poll of the drain flag (``drain.py``): between inner steps, and every half second while
waiting for other islands.
"""

import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.observe.heartbeats import heartbeat
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import IslandPaths, LogPaths
from torchtitan_diloco.util.runtime import report_only, start_thread

logger = logging.getLogger(__name__)

LOOK_S = 10.0
UNLIMITED_PHASES = ("start-up", "validation", "checkpoint write")
"""Phases without a time limit."""
CHECKS_TO_ARM = 3
"""Checks that must see progress before the watchdog arms, since the first steps compile the model."""
SLOWER = 5
"""A step or wait may take this many times as long as the longest so far."""

STACKS_POLL_S = 2.0


class Watchdog:
    """Stall detector for one rank. ``limit_s`` is the minimum timeout."""

    def __init__(self, flag: DrainFlag, limit_s: float) -> None:
        self._flag = flag
        self._limit_s = limit_s
        self._asked = flag.asked
        self._batch_scale = flag.batch_scale
        self._moves = 0
        self._silent_s = self._longest_s = 0.0

    def look(self, since_s: float) -> float:
        """Return the stall's duration in seconds if over the limit, else 0. ``since_s`` is the time since the last check."""
        flag = self._flag
        growth = flag.batch_scale / self._batch_scale
        self._batch_scale = flag.batch_scale
        if growth > 1:  # the checks have missed up to ``LOOK_S`` of the longest step
            self._longest_s = (self._longest_s + LOOK_S) * growth
        if (
            flag.reason or flag.doing in UNLIMITED_PHASES
        ):  # a drain is bounded by its own timeouts and Slurm's limit
            self._silent_s = 0.0
        elif flag.asked == self._asked:
            # A longer gap means that the whole process was suspended.
            self._silent_s += min(since_s, 2 * LOOK_S)
        else:
            self._moves += flag.doing == "inner step"
            if self._moves >= CHECKS_TO_ARM:
                self._longest_s = max(self._longest_s, self._silent_s)
            self._silent_s = 0.0
        self._asked = flag.asked
        late = self._silent_s > max(self._limit_s, SLOWER * self._longest_s)
        return self._silent_s if late and self._moves >= CHECKS_TO_ARM else 0.0


@contextmanager
def watched(flag: DrainFlag, limit_s: float, folder: Path, trace: Trace) -> Iterator[None]:
    """Exit the process if training stalls in this context. ``folder`` is the island's; a ``limit_s`` of 0 disables it."""
    over = threading.Event()

    def watch(send_heartbeat: Callable[[], None]) -> None:
        detector = Watchdog(flag, limit_s)
        last = time.monotonic()
        while not over.wait(LOOK_S):
            send_heartbeat()
            now = time.monotonic()
            if silent_s := detector.look(now - last):
                # Report from a thread, since the file system may be the cause of the stall.
                reporter = start_thread(
                    "stall-report", _report_stall, silent_s, folder, trace, on_failure=report_only
                )
                reporter.join(5 * STACKS_POLL_S)
                os._exit(1)
            last = now

    with ExitStack() as monitored:
        send_heartbeat = monitored.enter_context(heartbeat(limit_s and max(limit_s, 2 * LOOK_S)))

        def give_up(error: BaseException) -> None:
            monitored.close()  # or the node's monitor would kill a healthy rank
            report_only(error)

        if limit_s:
            start_thread("watchdog", watch, send_heartbeat, on_failure=give_up)
        try:
            yield
        finally:
            over.set()


def _report_stall(silent_s: float, folder: Path, trace: Trace) -> None:
    """Make all ranks dump their stacks, and report the stall."""
    IslandPaths(folder).dump_stacks.touch()
    message = (
        f"training has stalled for {silent_s:.0f} s (island.stuck_after_s), so this island exits; a restart resumes "
        f"from its newest checkpoint, and {folder}/logs/stacks-rank-*.txt show each rank's stack"
    )
    logger.error("%s", message)
    trace.event("error", kind="stuck", message=message)
    time.sleep(2 * STACKS_POLL_S)


def stacks() -> str:
    """Format every thread's stack, innermost call last. Omit source lines, whose file system may be hung."""
    threads = {thread.ident: thread for thread in threading.enumerate()}
    lines = []
    for ident, frame in sys._current_frames().items():
        lines.append(f"thread {threads[ident].name if ident in threads else ident}:")
        calls = reversed([*traceback.walk_stack(frame)])
        lines += [f"  {f.f_code.co_filename}:{line} {f.f_code.co_qualname}" for f, line in calls]
    return "\n".join(lines) + "\n"


class StackWriter:
    """Dumps all thread stacks when a file in ``folder`` is touched, for sites where debuggers cannot attach.

    They are appended to ``logs/stacks-rank-<rank>.txt``. The request file is kept so that every rank sees it. Requests older
    than this process are ignored.
    """

    def __init__(self, folder: Path, rank: int, look_s: float = STACKS_POLL_S) -> None:
        self._request = IslandPaths(folder).dump_stacks
        self._file = LogPaths(IslandPaths(folder).logs).stacks(rank)
        self._look_s = look_s
        self._seen = self._touched()

    def start(self) -> None:
        start_thread("stacks", self._watch, on_failure=report_only)

    def _watch(self) -> None:
        while True:
            time.sleep(self._look_s)
            try:
                self.look()
            except OSError as error:  # keep polling if the disk is full
                logger.warning("the stacks could not be written: %s", error)

    def look(self) -> bool:
        """Write the stacks if requested since the last poll."""
        touched = self._touched()
        if touched == self._seen:
            return False
        self._seen = touched
        if touched is None:  # it was removed
            return False
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with open(self._file, "a") as file:
            file.write(f"==== {time.strftime('%Y-%m-%d %H:%M:%S')}, process {os.getpid()}\n{stacks()}")
        return True

    def _touched(self) -> int | None:
        try:
            return self._request.stat().st_mtime_ns
        except OSError:  # there is no request
            return None
