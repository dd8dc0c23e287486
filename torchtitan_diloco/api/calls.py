"""Run a task of `worker` in a child process.

The commands install signal handlers, adopt orphans, adapt PyTorch to the CPU and hold GPU memory. A child process keeps all
of that away from the caller, which may be any thread of a notebook.
"""

import json
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any

from torchtitan_diloco.api.plugins import declare_plugins
from torchtitan_diloco.api.progress import Output
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.util.process import Child

RUNNING = "TORCHTITAN_DILOCO_API_TASKS"
"""Environment variable that lists the tasks of a process's ancestors."""
POLL_S = 0.1
KEPT_LINES = 40


def call(
    task: str, arguments: Mapping[str, Any], *, quiet: bool = False, stop: Event | None = None
) -> tuple[Any, str]:
    """Return the task's result and the last lines of its output. The child has exited when this returns or raises.

    Raises:
        UserError, Resumable: The task has raised it.
        RuntimeError: The child has crashed.
    """
    running = os.environ.get(RUNNING, "").split()
    if task in running:
        raise UserError(
            f"a module that the run imports calls {task} again, which would never end; put that call under "
            '`if __name__ == "__main__":`'
        )
    with TemporaryDirectory(prefix="torchtitan-diloco-") as folder:
        declare_plugins(Path(folder))
        Path(folder, "arguments.json").write_text(json.dumps(arguments, default=os.fspath))
        environment = os.environ | {
            RUNNING: " ".join([*running, task]),
            "PYTHONPATH": os.pathsep.join([*map(os.path.abspath, sys.path), folder]),
            "PYTHONUNBUFFERED": "1",
            "PYTHONIOENCODING": "utf-8",
        }
        environment.pop("FORCE_COLOR", None)  # Jupyter sets it, and Rich would then draw for a terminal
        child = Child(
            [sys.executable, "-m", "torchtitan_diloco.api.worker", task, folder, str(os.getpid())],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            own_session=True,  # an interrupt must arrive once, and only if it is meant for this thread
        )
        try:
            output = _follow(child, quiet=quiet, stop=stop)
        finally:
            child.stop(grace_s=None)
        try:
            reply = json.loads(Path(folder, "reply.json").read_bytes())
        except (FileNotFoundError, ValueError):
            if stop is not None and stop.is_set():
                raise Resumable("the run was stopped before its islands had started") from None
            raise RuntimeError(f"{task} has ended with exit code {child.returncode}\n{output}") from None
    if "error" in reply:
        raise (Resumable if reply["resumable"] else UserError)(reply["error"] or output)
    return reply["result"], output


def _follow(child: Child, *, quiet: bool, stop: Event | None) -> str:
    """Print the child's output until it exits, and return the last lines. Pass on requests to stop."""
    assert child.stdout is not None
    lines: deque[str] = deque(maxlen=KEPT_LINES)
    output = Output()
    unfinished = b""
    interrupt = None
    os.set_blocking(child.stdout.fileno(), False)
    has_exited = False
    while not has_exited:
        try:
            if stop is not None and stop.is_set():
                stop = None  # a second signal would kill the islands
                child.terminate()
            time.sleep(POLL_S)
            has_exited = child.poll() is not None
            *complete, unfinished = (unfinished + (child.stdout.read() or b"")).split(b"\n")
            for line in complete:
                lines.append(line.decode(errors="replace") + "\n")
                if not quiet or line.startswith(b"warning:"):
                    output.show(lines[-1])
        except KeyboardInterrupt as error:
            interrupt = error
            child.terminate()
    if interrupt is not None:
        raise interrupt
    return "".join(lines)
