"""Kill a rank whose process has frozen, so that torchrun ends and the job can restart the island.

A rank's own watchdog freezes with it, and its peers may wait in a collective without a short timeout, as during a save. So
each rank touches a file on its node, and the job script runs a monitor beside torchrun::

    python -m torchtitan_diloco.observe.heartbeats FOLDER
"""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from torchtitan_diloco.util.process import die_with_parent

FOLDER = "TORCHTITAN_DILOCO_HEARTBEATS"
"""Environment variable with the monitor's folder. Each file is named after a pid and holds its timeout in seconds."""
POLL_S = 1.0


@contextmanager
def heartbeat(timeout_s: float) -> Iterator[Callable[[], None]]:
    """Yield a function that this process must call every ``timeout_s`` seconds. It does nothing without a monitor."""
    if not (timeout_s and os.environ.get(FOLDER)):
        yield lambda: None
        return
    file = Path(os.environ[FOLDER], str(os.getpid()))

    def beat() -> None:
        with suppress(OSError):
            os.utime(file)

    with suppress(OSError):  # training continues unmonitored if the node's disk is full
        file.write_text(f"{timeout_s}")
    try:
        yield beat
    finally:
        with suppress(OSError):
            file.unlink()


class Monitor:
    """Counts polls instead of reading a clock, so that suspending the whole job freezes no rank."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._silent: dict[str, tuple[int, int]] = {}  # pid -> (latest heartbeat, polls since)

    def poll(self) -> Iterator[tuple[int, float]]:
        """Yield (pid, timeout) once for each frozen rank. Call every ``POLL_S`` seconds."""
        for file in self._folder.glob("*"):
            try:
                pid, timeout_s, latest = int(file.name), float(file.read_text()), file.stat().st_mtime_ns
            except (OSError, ValueError):  # the rank is just starting or exiting
                continue
            before, polls = self._silent.get(file.name, (0, 0))
            polls = polls + 1 if latest == before else 0
            self._silent[file.name] = latest, polls
            if polls * POLL_S > timeout_s:
                file.unlink(missing_ok=True)
                yield pid, timeout_s


def main(folder: Path) -> None:
    """Monitor the ranks until the parent exits or removes ``folder``."""
    die_with_parent()
    monitor = Monitor(folder)
    while folder.exists():
        for pid, timeout_s in monitor.poll():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                sys.stderr.write(
                    f"error: killed process {pid} on {os.uname().nodename}, a rank that was frozen for "
                    f"{timeout_s:g} s (island.stuck_after_s)\n"
                )
        time.sleep(POLL_S)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
