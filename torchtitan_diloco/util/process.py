"""Start child processes, tie them to their parent, and end them with their descendants.

The parent-death signal and orphan adoption exist only on Linux. Elsewhere these calls do nothing, and callers rely on their
own cleanup.
"""

import ctypes
import gc
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple
from weakref import WeakValueDictionary

import psutil

from torchtitan_diloco.errors import UserError

LAUNCHER_PID = "TORCHTITAN_DILOCO_LAUNCHER_PID"
"""Environment variable with the launcher's pid, which must be an ancestor of every process it started."""
KILL_WAIT_S = 3.0
"""Limit of a wait for killed processes. One that is stuck in the kernel exits only when its call returns."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

# Loaded at import and not at first use: between fork and exec nothing may be looked up or allocated by dlopen.
_libc = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
_started: WeakValueDictionary[int, "Child"] = WeakValueDictionary()


class Child(subprocess.Popen[bytes]):
    """A child process that can be ended together with its descendants."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        stdin: IO[bytes] | int = subprocess.DEVNULL,
        stdout: IO[bytes] | int | None = None,
        stderr: IO[bytes] | int | None = None,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        pass_fds: Collection[int] = (),
        own_session: bool = False,
        parent_death_signal: int | None = None,
        ignored_signals: Collection[int] = (),
    ) -> None:
        """Start the command. The other arguments are those of ``Popen``. Raises OSError.

        Args:
            own_session: Keep the terminal's signals from the child, and let ``kill_tree`` find its orphans.
            parent_death_signal: What the child gets when the calling thread ends.
            ignored_signals: What the child ignores from its start.

        The last two run Python code between fork and exec, where a lock of another thread could block it. The child of
        a trainer, a hub or a notebook therefore calls ``die_with_parent`` itself.
        """
        set_up = None
        if parent_death_signal is not None or ignored_signals:
            set_up = partial(_set_up_signals, os.getpid(), parent_death_signal, ignored_signals)
        super().__init__(
            command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            env=env,
            cwd=cwd,
            pass_fds=pass_fds,
            start_new_session=own_session,
            preexec_fn=set_up,
        )
        _started[self.pid] = self

    def signal_group(self, number: int) -> None:
        """Signal the process group that the child leads, if any. The group may outlive the child."""
        is_pid_reused = self.poll() is not None and psutil.pid_exists(self.pid)
        if not is_pid_reused:
            with suppress(ProcessLookupError, PermissionError):  # no member is left that we may signal
                os.killpg(self.pid, number)

    def stop(self, grace_s: float | None) -> int | None:
        """Send SIGTERM to the child alone, wait for its exit, kill what is left of its tree, and close its pipes.

        Returns:
            The exit code, or None if the child was killed because it took longer than ``grace_s``.
        """
        self.terminate()
        for output in filter(None, (self.stdout, self.stderr)):
            output.close()  # a full pipe would keep the child from exiting
        code = self.wait_at_most(grace_s)
        self.kill_tree()
        if self.stdin is not None:  # last, because some children take its end for a second request to stop
            with suppress(BrokenPipeError):  # the child has not read all of it
                self.stdin.close()
        return code

    def kill_tree(self) -> None:
        """Kill the child, its descendants and its process group, and wait briefly for their end."""
        descendants = children_of(self.pid, recursive=True) if self.poll() is None else []
        self.signal_group(signal.SIGKILL)
        self.kill()
        kill_all(descendants)
        self.wait_at_most(KILL_WAIT_S)

    def wait_at_most(self, timeout_s: float | None) -> int | None:
        """Return the exit code, or None if the child is still running after ``timeout_s``."""
        try:
            return self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None


def _set_up_signals(parent: int, parent_death_signal: int | None, ignored: Collection[int]) -> None:
    if parent_death_signal is not None:
        die_with_parent(parent_death_signal, parent)
    for number in ignored:
        signal.signal(number, signal.SIG_IGN)


def children_of(pid: int, *, recursive: bool = False) -> list[psutil.Process]:
    try:
        return list(psutil.Process(pid).children(recursive=recursive))
    except (psutil.Error, PermissionError):  # it has ended, or /proc is mounted with hidepid
        return []


def kill_all(processes: Sequence[psutil.Process]) -> None:
    """Kill the processes, and wait briefly for their end. psutil leaves a reused pid alone."""
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # it has ended, or runs under sudo
            process.kill()
    deadline = time.monotonic() + KILL_WAIT_S
    while any(map(_is_alive, processes)) and time.monotonic() < deadline:
        time.sleep(0.01)
    psutil.wait_procs(processes, timeout=0)  # reaps those that this process has adopted


def _is_alive(process: psutil.Process) -> bool:
    """A zombie has ended once its last thread has. A container's first process may never reap it."""
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def die_with_parent(number: int = signal.SIGKILL, parent: int | None = None) -> None:
    """Have the kernel send signal `number` to this process when its parent's thread that started it ends.

    The setting survives exec and is not inherited by forks, so every level of a process tree calls this itself.
    A parent that died before the call would go unnoticed; that race is closed by comparing the parent afterwards
    with `parent` (a pid; by default the parent at entry) and, where `LAUNCHER_PID` is in the environment, by
    looking for that process among the ancestors. If either is gone the process sends the signal to itself.

    Raises OSError where the kernel refuses. Source: prctl(2), PR_SET_PDEATHSIG.
    """
    if _libc is None:
        return
    expected = os.getppid() if parent is None else parent
    _prctl(_PR_SET_PDEATHSIG, int(number))
    launcher = os.environ.get(LAUNCHER_PID)
    orphaned = os.getppid() != expected or (launcher is not None and not _descends_from(int(launcher)))
    if orphaned:
        os.kill(os.getpid(), number)


def adopt_orphans() -> None:
    """Adopt orphaned descendants so that the final cleanup can find them.

    Raises OSError if the call fails. See prctl(2), PR_SET_CHILD_SUBREAPER.
    """
    if _libc is not None:
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def reap_orphans() -> None:
    """Reap the adopted orphans that have ended. A ``Child`` keeps its exit code for its owner."""
    for process in children_of(os.getpid()):
        child = _started.get(process.pid)
        if child is None or child.returncode is not None:
            with suppress(ChildProcessError):  # another thread has reaped it
                os.waitpid(process.pid, os.WNOHANG)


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


class CommandResult(NamedTuple):
    """What went wrong, or "", and the exit code if the command has ended by itself."""

    problem: str
    code: int | None = None


def program_of(command: Sequence[str]) -> str:
    return os.path.expanduser(command[0])


def require_program(setting: str, command: Sequence[str]) -> None:
    """Raise UserError if this machine cannot start the command."""
    if shutil.which(program_of(command)) is None:
        raise UserError(
            f"{setting}: its first word is not an executable program on this machine; write the program and each "
            'argument as a string of its own, such as ["mail", "-s", "training", "you@example.org"]'
        )


def run_command(
    command: Sequence[str],
    environment: Mapping[str, str],
    timeout: tuple[str, float],
    *,
    text: str = "",
    output: IO[bytes] | int | None = None,
    on_start: Callable[[Child], None] = lambda child: None,
) -> CommandResult:
    """Run a command that the user has configured, and wait for its end. No shell interprets its words or its variables.

    Args:
        timeout: The name and the value of the setting after which the command and its descendants are killed.
        text: Its standard input.
        output: Receives its standard output and standard error.
        on_start: Gets its process, which leads a process group.
    """
    setting, timeout_s = timeout
    try:
        with Child(
            [program_of(command), *command[1:]],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            env=environment,
            own_session=True,
        ) as process:
            try:
                on_start(process)
                process.communicate(text.encode(), timeout_s)
            finally:
                if process.returncode is None:  # a command that has ended may leave work in the background
                    process.kill_tree()
    except subprocess.TimeoutExpired:
        return CommandResult(f"was killed after {timeout_s:g} s ({setting})")
    except (OSError, ValueError) as error:  # whose text may quote a secret argument
        return CommandResult(
            f"cannot be started ({getattr(error, 'strerror', None) or type(error).__name__})"
        )
    code = process.returncode
    return CommandResult(f"ended with code {code}" if code else "", code)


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
