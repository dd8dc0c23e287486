"""The time limit for anything that a test expects to happen, and polling within it."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HANG_S = 300
"""Reached only by a hang, even on a busy machine. Use it for subprocesses, joins and polling loops."""


def until(condition: Callable[[], Any], what: str = "the condition", seconds: float = HANG_S) -> Any:
    """Poll a condition and return its first truthy value. Fail on timeout."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}"
        time.sleep(0.02)
    return value


def until_ready(
    process: subprocess.Popen, is_ready: Callable[[], Any], log: Path | None = None, seconds: float = HANG_S
) -> None:
    """Wait for a process to start. Fail with the end of its log if it exits or hangs."""
    try:
        until(lambda: is_ready() or process.poll() is not None, f"the start of {process.args}", seconds)
        assert process.poll() is None, f"exit code {process.returncode} during the start of {process.args}"
    except AssertionError as error:
        if log is not None:
            error.add_note(log.read_text()[-3000:])
        raise


def port_of(
    process: subprocess.Popen, port_file: Path, log: Path | None = None, seconds: float = HANG_S
) -> int:
    """Wait until a server that was started with ``--port-file`` listens, and return its port."""
    until_ready(process, port_file.exists, log, seconds)
    return int(port_file.read_text())
