"""Process helpers: fast imports, and termination of children when their parent exits.

The parent-death signal and orphan adoption exist only on Linux. Elsewhere these calls do nothing, and callers rely on their
own cleanup.
"""

import ctypes
import gc
import os
import signal as signals
import sys
from collections.abc import Iterator
from contextlib import contextmanager

LAUNCHER_PID = "TORCHTITAN_DILOCO_LAUNCHER_PID"
"""Environment variable with the launcher's pid, which must be an ancestor of every process it started."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

# Loaded at import and not at first use: between fork and exec nothing may be looked up or allocated by dlopen.
_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


@contextmanager
def quick_imports() -> Iterator[None]:
    """Keep the garbage collector away from the long-lived objects that importing torch creates.

    Scanning them repeatedly takes a third of both the import time and the exit time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def die_with_parent(signal: int = signals.SIGKILL, parent: int | None = None) -> None:
    """Have the kernel send `signal` to this process when its parent's thread that started it ends.

    The setting survives exec and is not inherited by forks, so every level of a process tree calls this itself.
    A parent that died before the call would go unnoticed; that race is closed by comparing the parent afterwards
    with `parent` (a pid; by default the parent at entry) and, where `LAUNCHER_PID` is in the environment, by
    looking for that process among the ancestors. If either is gone the process sends `signal` to itself.

    Raises OSError where the kernel refuses. Source: prctl(2), PR_SET_PDEATHSIG.
    """
    if _libc is None:
        return
    expected = os.getppid() if parent is None else parent
    _prctl(_PR_SET_PDEATHSIG, int(signal))
    launcher = os.environ.get(LAUNCHER_PID)
    orphaned = os.getppid() != expected or (launcher is not None and not _descends_from(int(launcher)))
    if orphaned:
        os.kill(os.getpid(), signal)


def adopt_orphans() -> None:
    """Adopt orphaned descendants so that the final cleanup can find them.

    Raises OSError if the call fails. See prctl(2), PR_SET_CHILD_SUBREAPER.
    """
    if _libc is not None:
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    assert _libc is not None
    if _libc.prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"prctl({option}): {os.strerror(error)}")


def _descends_from(ancestor: int) -> bool:
    pid = os.getppid()
    while pid > 1 and pid != ancestor:
        try:
            with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as stat:
                # The command name may contain spaces and parentheses. The parent's pid is the second field after it.
                pid = int(stat.read().rpartition(")")[2].split()[1])
        except FileNotFoundError:
            return False
    return pid == ancestor
