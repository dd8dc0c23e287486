"""Run a task of `worker` in a child process, with the caller's plug-ins, and show its output.

The commands install signal handlers, adopt orphans, adapt PyTorch to the CPU and hold GPU memory. A child process keeps all
of that away from the caller, which may be any thread of a notebook.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.outer.registry import EXTENSIBLE, MERGE, SHIPPED, installed, registered_by
from torchtitan_diloco.util.process import Child

RUNNING = "TORCHTITAN_DILOCO_API_TASKS"
"""Environment variable that lists the tasks of a process's ancestors."""
POLL_S = 0.1
KEPT_LINES = 40

_PROGRESS = re.compile(
    r"\[(?P<time>[\d:]+)\] island (?P<island>\d+) [^:]+: step (?P<step>\d+)"
    r"(/(?P<steps>\d+)| \((?P<percent>[\d.]+)% of the budget\)), loss (?P<loss>[^,]+),"
)
"""A line of ``workflows.run.display.View``."""
BAR_WIDTH = 24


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
        _declare_plugins(Path(folder))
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


class Output:
    """Prints a child's lines to ``sys.stdout``, which is all that a notebook shows.

    One progress bar takes the place of the launcher's periodic lines. A file or a pipe gets them unchanged.
    """

    def __init__(self) -> None:
        self._can_redraw = "ipykernel" in sys.modules or getattr(sys.stdout, "isatty", bool)()
        self._islands: dict[str, tuple[float, str]] = {}
        self._drawn = 0  # the length of the bar on the last line

    def show(self, line: str) -> None:
        found = _PROGRESS.match(line) if self._can_redraw else None
        erase = f"\r{' ' * self._drawn}\r" if self._drawn else ""
        text = self._bar(found) if found else line
        self._drawn = len(text) if found else 0
        print(erase + text, end="", flush=True)  # noqa: T201

    def _bar(self, found: re.Match[str]) -> str:
        """Describe the most advanced island."""
        own = int(found["step"]) / int(found["steps"]) if found["steps"] else float(found["percent"]) / 100
        self._islands[found["island"]] = min(own, 1.0), f"step {found['step']}, loss {found['loss']}"
        share, figures = max(self._islands.values())
        return f"{share:4.0%} |{'#' * round(share * BAR_WIDTH):<{BAR_WIDTH}}| {found['time']}, {figures}"


def _declare_plugins(folder: Path) -> None:
    """Write entry points for the caller's uninstalled plug-ins, for the processes that have ``folder`` on sys.path."""
    lines = []
    for setting in EXTENSIBLE:
        lines.append(f"[torchtitan_diloco.{setting}]")
        for name, module in registered_by(setting).items():
            if not _obstacle(setting, name, module) and not installed(setting)[name]:
                lines.append(f"{name} = {module}")
    package = folder / "local_plugins-0.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: local-plugins\nVersion: 0\n")
    (package / "entry_points.txt").write_text("\n".join(lines), encoding="utf-8")


def require_importable(file: str | Path, settings: Sequence[str]) -> None:
    """Raise UserError if the run uses a plug-in that only the caller's process can have."""
    for setting in EXTENSIBLE:
        for name, module in registered_by(setting).items():
            obstacle = _obstacle(setting, name, module)
            if obstacle and name in _used_names(file, settings, setting):
                raise UserError(f'{setting}: "{name}" {obstacle}')


def _obstacle(setting: str, name: str, module: str) -> str:
    """Return why other processes cannot use a plug-in, with the remedy; "" if they can."""
    if name in SHIPPED[setting] and not installed(setting)[name]:
        return "is a built-in name, so the islands would ignore your code; restart Python and register another name"
    if module == "__main__":
        return (
            "is registered by this script or notebook, which the islands cannot import; move the code to a file such as "
            "my_plugin.py (in a notebook, begin its cell with `%%writefile my_plugin.py`), and `import my_plugin`"
        )
    return ""


def _used_names(file: str | Path, settings: Sequence[str], setting: str) -> set[str]:
    config = load_config(file, settings).config
    groups = config.semi_sync.merge.rules if setting == MERGE else []
    return {get(config, setting), *(group.method for group in groups)}
