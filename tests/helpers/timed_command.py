"""Time a command without counting the CPU time that other tests take from it."""

import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from tests.helpers.timeouts import until


@dataclass(frozen=True)
class Finished:
    code: int
    stdout: str
    stderr: str
    seconds: float
    """Wall time, less the time that the main thread waited for a CPU."""


class TimedCommand:
    """Start a command. ``options`` go to ``subprocess.Popen``."""

    def __init__(self, command: Sequence[str], **options: Any) -> None:
        self._files = {name: tempfile.TemporaryFile("w+") for name in ("stdout", "stderr")}  # noqa: SIM115
        self._began = time.monotonic()
        self._process = subprocess.Popen(command, **{**self._files, **options})

    def finish(self) -> Finished:
        pid = self._process.pid
        try:
            # The kernel keeps the scheduler's statistics until the process is reaped.
            until(lambda: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE, "the command exits")
            seconds = time.monotonic() - self._began - _run_queue_s(pid)
        except BaseException:
            self._process.kill()
            raise
        finally:
            code = self._process.wait()
        with self._files["stdout"] as stdout, self._files["stderr"] as stderr:
            stdout.seek(0)
            stderr.seek(0)
            return Finished(code, stdout.read(), stderr.read(), seconds)


def _run_queue_s(pid: int) -> float:
    """Seconds spent runnable but not running (Linux, Documentation/scheduler/sched-stats.rst); 0 elsewhere."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return 0.0
