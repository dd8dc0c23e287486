"""Fork the tests' ``python -m MODULE`` commands from a process that has already imported torch and TorchTitan.

``install`` replaces the step of ``subprocess.Popen`` that starts a process. The caller gets an ordinary child with the
requested arguments, environment, working directory, standard streams and session. Each child gets a server of its own, so the
launcher's torchruns and their ranks are forked too. Any command that a fork cannot reproduce starts as usual.
"""

import atexit
import ctypes
import gc
import importlib
import inspect
import os
import pickle
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

REPO = Path(__file__).parents[2]
PYTHON = sys.executable

PRELOADED = (
    *("torch.distributed.run", "torch.utils.tensorboard", "torchtitan_diloco.configure"),
    *("torchtitan_diloco.titan.translate", "torchtitan_diloco.exchange.gloo.transport"),
    *("torchtitan_diloco.cli.run", "torchtitan_diloco.cli.hub", "torchtitan_diloco.hub.server"),
    *("datasets", "torchtitan_diloco.titan.fields", "torchtitan.models.common.attention.cp_kda"),
)
"""Imported besides the trainer."""

READ_AT_START = (
    *("PYTHON", "LD_", "MALLOC_", "LC_", "LANG", "TZ", "HOME", "XDG_", "TMPDIR", "OMP_", "MKL_", "ATEN_", "RUST_LOG"),
    *("TORCH_LOGS", "TORCH_CPP_", "TORCHDYNAMO_", "HIP_", "HF_", "DILOCO_TEST_"),
)  # fmt: skip
"""Prefixes of the variables that the interpreter or an import reads. A command that changes one is not forked."""

LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)
ARGUMENT_BYTES, ENVIRONMENT_BYTES = 4096, 32768
"""The space that the server reserves for a child's /proc/PID/cmdline and /proc/PID/environ."""

AT_START: list[Callable[[], None]] = []
"""Called in each child before its module runs."""

enabled = True
"""False while a test with the marker `real_processes` runs."""

_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_libc = ctypes.CDLL(None)
_execute_child = subprocess.Popen._execute_child


@dataclass(frozen=True)
class Request:
    """A command, and the attributes that its process would inherit from the caller."""

    words: list[str]
    environment: dict[str, str]
    cwd: str
    new_session: bool
    preexec_fn: Callable[[], Any] | None
    parent: int
    ignored: list[int]
    blocked: set[int]
    limits: list[tuple[int, int]]

    @property
    def options(self) -> list[str]:
        """The interpreter's options."""
        return self.words[1 : self.words.index("-m")]


class Server:
    """A process that has done the imports under ``environment``. Without ``channel``, the first request starts it."""

    def __init__(self, environment: Mapping[str, str], channel: socket.socket | None = None) -> None:
        self.environment, self.owner = dict(environment), os.getpid()
        self._channel, self._lock = channel, threading.Lock()
        self._process: subprocess.Popen | None = None

    def fork(self, request: Request, streams: list[int]) -> int | None:
        """Return the pid of a new child of this process, or None if the server cannot start one."""
        try:
            message = pickle.dumps(request)
        except (pickle.PicklingError, AttributeError):  # preexec_fn is a closure
            return None
        with self._lock:
            if self._channel is None or (self._process is not None and self._process.poll() is not None):
                self.close()
                self._channel = self._start()
            with _adopting_orphans(), suppress(OSError):  # a standard stream may be closed
                socket.send_fds(self._channel, [message], streams)
                return int(self._channel.recv(32) or 0) or None
        return None

    def _start(self) -> socket.socket:
        mine, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        code = f"from tests.helpers.fork_server import main; main({theirs.fileno()})"
        path = os.pathsep.join(filter(None, [self.environment.get("PYTHONPATH"), str(REPO)]))
        with theirs:
            self._process = subprocess.Popen(
                [PYTHON, "-u", "-c", code, " " * ARGUMENT_BYTES],
                cwd=REPO,
                env=self.environment | {"PYTHONPATH": path, "PADDING": " " * ENVIRONMENT_BYTES},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
            )
        assert mine.recv(32), "the fork server did not start; see its error output, or set DILOCO_TEST_FORK=0"
        return mine

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()


_servers: list[Server] = []


def install() -> None:
    """Fork the commands that have this process's environment."""
    subprocess.Popen._execute_child = _fork_or_execute
    add_server({})


def add_server(variables: Mapping[str, str]) -> None:
    """Also fork the commands that add ``variables`` to this process's environment."""
    _servers.append(Server(os.environ | variables))


def close() -> None:
    while _servers:
        _servers.pop().close()


def _fork_or_execute(popen: Any, *arguments: Any) -> None:
    call = inspect.signature(_execute_child).bind(popen, *arguments).arguments
    pid = None
    if enabled and (request := _request(call)):
        given = (call["p2cread"], call["c2pwrite"], call["errwrite"])
        streams = [own if descriptor == -1 else descriptor for own, descriptor in enumerate(given)]
        wanted = (os.getpid(), _read_at_start(request.environment))
        server = next((s for s in _servers if (s.owner, _read_at_start(s.environment)) == wanted), None)
        pid = server and server.fork(request, streams)
    if pid is None:
        return _execute_child(popen, *arguments)
    popen.pid, popen._child_created = pid, True
    popen._close_pipe_fds(
        *map(call.get, ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
    )


def _request(call: Mapping[str, Any]) -> Request | None:
    """Describe a call of ``Popen._execute_child``, or return None if a fork cannot reproduce its process."""
    if not isinstance(call["args"], list | tuple):
        return None
    words = list(map(os.fsdecode, call["args"]))
    environment = {k: os.fsdecode(v) for k, v in (os.environ if call["env"] is None else call["env"]).items()}
    cwd = Path(call["cwd"] or ".").resolve()
    unusual = ("shell", "executable", "pass_fds", "uid", "gid", "gids")
    if (
        words[0] != PYTHON
        or "-m" not in words
        or words[1 : words.index("-m")] not in ([], ["-u"], ["-W", "ignore"])
        or any(call[name] for name in unusual)
        or (call["umask"], call["process_group"]) != (-1, -1)
        or not cwd.is_dir()
        or (cwd != REPO and any([*cwd.glob("*.py"), *cwd.glob("*/__init__.py")]))  # they may shadow an import
        or len(_joined(words)) >= ARGUMENT_BYTES
        or len(_joined(map("=".join, environment.items()))) >= ENVIRONMENT_BYTES
    ):
        return None
    return Request(
        words=words,
        environment=environment,
        cwd=str(cwd),
        new_session=call["start_new_session"],
        preexec_fn=call["preexec_fn"],
        parent=os.getpid(),
        ignored=[number for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN],
        blocked=signal.pthread_sigmask(signal.SIG_BLOCK, []),
        limits=[resource.getrlimit(limit) for limit in LIMITS],
    )


def _read_at_start(environment: Mapping[str, str]) -> dict[str, Any]:
    found: dict[str, Any] = {
        name: value for name, value in environment.items() if name.startswith(READ_AT_START)
    }
    found["PYTHONPATH"] = set(found.get("PYTHONPATH", "").split(os.pathsep)) - {"", str(REPO)}
    found.pop("PYTHONUNBUFFERED", None)
    found["accelerator"] = bool(
        environment.get("CUDA_VISIBLE_DEVICES")
    )  # the simulator counts its devices in AT_START
    return found


def _joined(words: Any) -> bytes:
    return b"\0".join(map(os.fsencode, words))


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Become the parent of the descendants that lose theirs meanwhile, which is how the server hands a child over."""
    before = ctypes.c_int()
    _libc.prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


def _serve(channel: socket.socket) -> tuple[Request, list[int]]:
    """Fork a child for each request, and exit with the client. Only a child returns, with its request and streams."""
    while True:
        message, streams = b"", []
        with suppress(ConnectionError):
            message, streams, _, _ = socket.recv_fds(channel, 1 << 17, 3)
        if not message:
            os._exit(0)
        if (middle := os.fork()) == 0:
            if os.fork():
                os._exit(0)
            return pickle.loads(message), streams  # noqa: S301 - from this module
        os.waitpid(middle, 0)
        for descriptor in streams:
            os.close(descriptor)


def _fork_children(channel: socket.socket) -> Request:
    """Serve ``channel``. Return in each child once it has the attributes of a new process and a server of its own."""
    while True:
        request, streams = _serve(channel)
        while os.getppid() != request.parent:
            try:
                os.kill(request.parent, 0)
            except ProcessLookupError:
                os._exit(1)
            time.sleep(0.001)
        if request.new_session:
            os.setsid()
        mine, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            theirs.close()
            try:
                _apply(request, streams)
            finally:
                channel.send(b"%d" % os.getpid())
                channel.close()
            subprocess.Popen._execute_child = _fork_or_execute
            _servers.append(Server(os.environ, mine))
            return request
        for descriptor in streams:
            os.close(descriptor)
        mine.close()
        channel.close()
        channel = theirs


def _apply(request: Request, streams: list[int]) -> None:
    """Give this process the attributes that ``Popen`` would have given it."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(request.cwd)
    os.environ.clear()
    os.environ.update(request.environment)
    for limit, values in zip(LIMITS, request.limits, strict=True):
        resource.setrlimit(limit, values)
    # psutil finds the ranks of a run by the memory that these four addresses delimit; see proc_pid_stat(5).
    addresses = list(map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]))
    for start, end, words in (
        (*addresses[:2], request.words),
        (*addresses[2:], map("=".join, request.environment.items())),
    ):
        ctypes.memmove(start, _joined(words).ljust(end - start, b"\0"), end - start)
    for number in set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP, signal.SIGPIPE, signal.SIGXFSZ}:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request.ignored else default)
    if request.preexec_fn is not None:
        request.preexec_fn()
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked)


def _run(request: Request) -> None:
    """Run the module as a new interpreter would."""
    import numpy
    import torch

    numpy.random.seed()
    torch.default_generator.seed()
    unbuffered = "-u" in request.options or bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        new = open(number, old.mode, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        new.reconfigure(line_buffering=unbuffered or name == "stderr" or new.isatty())
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)
    if "-W" in request.options:
        sys.warnoptions.append("ignore")
        warnings.simplefilter("ignore")
    for hook in AT_START:
        hook()
    sys.orig_argv, sys.path[0] = request.words, request.cwd
    sys.argv = request.words[len(request.options) + 2 :]
    sys.modules.pop(sys.argv[0], None)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _exit(code: object) -> NoReturn:
    """Exit as ``sys.exit(code)`` does, but without tearing the imported modules down, which takes a second or more."""
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code or 0)


def main(descriptor: int) -> None:
    signal.pthread_sigmask(
        signal.SIG_BLOCK, signal.valid_signals()
    )  # a server shares its client's process group
    from torchtitan_diloco.errors import UserError
    from torchtitan_diloco.train import import_trainer

    import_trainer()
    for name in PRELOADED:
        with suppress(ImportError, UserError):  # TorchFT is optional, and TorchTitan 0.3 lacks some
            importlib.import_module(name)
    gc.freeze()
    os.dup2(1, 2)
    channel = socket.socket(fileno=descriptor)
    channel.send(b"ready")
    try:
        _run(_fork_children(channel))
    except SystemExit as error:
        _exit(error.code)
    _exit(0)
