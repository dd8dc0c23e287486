"""A hub started from the command line, which can be killed and restarted with the same port and folder."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from harness.hub_islands import RUN
from tests.helpers.timeouts import port_of

REPO = Path(__file__).parents[2]
SHUTDOWN_S = 30.0
"""Slurm's default KillWait: a hub that takes longer to shut down would be killed."""


class HubProcess:
    """A hub subprocess.

    ``settings`` holds [hub] keys and ``more`` extra arguments. ``prefix`` precedes the command, for example to enter a
    namespace.
    """

    def __init__(
        self, folder: Path, *more: str, host: str = "127.0.0.1", prefix: Sequence[str] = (), **settings: Any
    ) -> None:
        self._folder, self.port, self._more = folder, 0, more
        self._host, self._prefix = host, prefix
        self._process: subprocess.Popen[bytes] | None = None
        self.log = folder / "hub.log"
        lines = "".join(f"{name} = {value!r}\n" for name, value in settings.items())
        (folder / "run.toml").write_text(f'[job]\nname = "{RUN}"\ndump_folder = "{folder}"\n[hub]\n{lines}')

    @property
    def url(self) -> str:
        return f"http://{self._host}:{self.port}"

    def start(self) -> None:
        """Start the hub and wait until it listens."""
        port_file = self._folder / "port"
        port_file.unlink(missing_ok=True)
        command = [
            *self._prefix,
            *(
                sys.executable,
                "-m",
                "torchtitan_diloco",
                "hub",
                "serve",
                str(self._folder / "run.toml"),
                *self._more,
            ),
            *("--hub.bind", f"{self._host}:{self.port}", "--port-file", str(port_file)),
        ]
        with open(self.log, "ab") as log:
            environment = {**os.environ, "PYTHONPATH": str(REPO), "OMP_NUM_THREADS": "1"}
            self._process = subprocess.Popen(
                command, cwd=self._folder, env=environment, stdout=log, stderr=log
            )
        self.port = port_of(self._process, port_file, self.log)

    def workers(self) -> list[psutil.Process]:
        """The worker processes that the hub has started."""
        assert self._process is not None
        children = psutil.Process(self._process.pid).children()
        return [child for child in children if "torchtitan_diloco.hub.workers.process" in child.cmdline()]

    def freeze(self, seconds: float) -> None:
        """Suspend the hub for the given time."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self._process.send_signal(signal.SIGCONT)

    def ended(self, seconds: float = SHUTDOWN_S) -> int:
        """Wait for the hub to exit and return its exit code."""
        assert self._process is not None
        code = self._process.wait(seconds)
        self._process = None
        return code

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def terminate(self, seconds: float = SHUTDOWN_S, number: int = signal.SIGTERM) -> int:
        """Request a graceful shutdown and return the exit code."""
        assert self._process is not None
        self._process.send_signal(number)
        return self.ended(seconds)
