"""Call the functions in ``job.callbacks`` with an island's events.

Each callback has a process of its own, which follows events.jsonl. A callback can therefore fail, crash or block without
affecting the trainer or another callback, and a backlog costs no memory.
"""

import inspect
import logging
import os
import pkgutil
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.observe.reading import Event, EventTail
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.process import Child, die_with_parent

logger = logging.getLogger(__name__)

POLL_S = 0.5
IMPORT_S = 60.0
"""Time that a check waits for a callback's import."""
GRACE_S = 10.0
"""Time that all callbacks together get for the remaining events, after the island has saved and left the run."""
_COMMAND = (sys.executable, "-m", "torchtitan_diloco.observe.callbacks")


def callback_errors(names: Iterable[str]) -> Iterator[Finding]:
    """Yield an error for each callback that cannot be imported, or cannot take an event."""
    for name in names:
        if problem := _why_unusable(name):
            yield Finding(
                f'job.callbacks: "{name}" cannot be used ({problem})',
                "name a function of one argument, whose module is installed, in the working directory or on PYTHONPATH",
                severity="error",
            )


def require_callbacks(names: Iterable[str]) -> None:
    """Raise UserError with the `callback_errors`, if there are any."""
    if errors := list(callback_errors(names)):
        raise UserError("\n".join(errors))


def _why_unusable(name: str) -> str:
    """Import a callback in another process, and return what is wrong with it, or "". A slow import is no fault."""
    try:
        check = subprocess.run(
            [*_COMMAND, name], stdin=subprocess.DEVNULL, capture_output=True, timeout=IMPORT_S
        )
    except (subprocess.TimeoutExpired, OSError):
        return ""
    if check.returncode <= 0:  # a signal, such as Slurm's warning, says nothing about the callback
        return ""
    return check.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "its import ends the process"


class Callbacks:
    """The processes of one island's callbacks. They get the events that are written to ``folder`` from now on."""

    def __init__(self, names: Sequence[str], folder: Path) -> None:
        self._processes: dict[str, Child] = {}
        log = IslandPaths(folder.absolute()).events
        for name in dict.fromkeys(names):
            try:
                offset = log.stat().st_size if log.exists() else 0
                command = [*_COMMAND, name, str(log), str(offset)]
                self._processes[name] = Child(command, stdin=subprocess.PIPE)
            except OSError as error:
                logger.warning('job.callbacks: "%s" cannot be started: %s', name, error)

    def close(self, grace_s: float = GRACE_S) -> None:
        """Let the callbacks handle the remaining events, and kill those that need more than ``grace_s``."""
        deadline = time.monotonic() + grace_s
        for process in self._processes.values():
            assert process.stdin is not None
            # Closing alone would not do, because forked data loaders also hold the pipe.
            with suppress(OSError), process.stdin:
                process.stdin.write(b"\n")
        for name, process in self._processes.items():
            code = process.wait_at_most(max(0.0, deadline - time.monotonic()))
            if code != 0:
                why = "was too slow" if code is None else "has crashed"
                logger.warning('job.callbacks: "%s" %s, and has missed events', name, why)
                process.kill_tree()


def _load(name: str) -> Callable[[Event], object]:
    """Import a callback. Raises whatever its module raises, or TypeError if it cannot take an event."""
    callback: Callable[[Event], object] = pkgutil.resolve_name(name)
    if inspect.iscoroutinefunction(callback) or inspect.isgeneratorfunction(callback):
        raise TypeError("a callback cannot be an async function or a generator")
    with suppress(ValueError):  # built-in functions may have no signature
        inspect.signature(callback).bind({})
    return callback


def _follow(name: str, log: str, offset: str) -> None:
    """Pass each event after ``offset`` to the callback, until the trainer writes to standard input."""
    # Slurm signals all processes of a job, but the events of the final save are yet to come.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    die_with_parent()
    callback = _load(name)
    tail = EventTail(log)
    tail.seek(int(offset))
    failures = 0
    is_last = False
    while not is_last:
        is_last = bool(select.select([0], [], [], POLL_S)[0])
        with suppress(OSError):  # the file system may recover
            for event in tail.read():
                try:
                    callback(event)
                except (Exception, SystemExit):
                    failures += 1
                    if failures.bit_count() == 1:  # ever more rarely, so that the log stays readable
                        logger.exception('job.callbacks: "%s" has failed %d time(s)', name, failures)
            sys.stdout.flush()


if __name__ == "__main__":
    if sys.argv[2:]:
        _follow(*sys.argv[1:])
    else:
        _load(sys.argv[1])
        os._exit(0)  # without waiting for threads that the module has started
