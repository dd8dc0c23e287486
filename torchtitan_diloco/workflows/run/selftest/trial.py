"""Start, observe and disturb one ``torchtitan-diloco run`` of the tiny model."""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from torchtitan_diloco import assets
from torchtitan_diloco.errors import EXIT_DONE, EXIT_RESUMABLE
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.store.events import INCARNATION
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_name
from torchtitan_diloco.util.process import Child, children_of

CONFIG = Path(assets.__file__).parent / "selftest.toml"


class CheckFailed(Exception):
    """A run failed or gave a wrong result."""


def require(holds: object, problem: str) -> None:
    if not holds:
        raise CheckFailed(problem)


def first_errors(log: str, fallback: str) -> str:
    """Return the first distinct errors in the text of a ``log``, or else the last lines of ``fallback``."""
    errors = [line for line in log.splitlines() if "error: " in line.lower()]
    return "\n".join([*dict.fromkeys(errors)][:5] or fallback.splitlines()[-10:])


@dataclass
class Trial:
    """A run in ``workspace / name``. Trials of one workspace share their corpus. Methods raise CheckFailed.

    Attributes:
        options: Options and settings of the ``run`` command, without the leading dashes.
        environment: Variables added to those of this process.
        timeout_s: Limit for each wait.
        config: The TOML file that the options override.
    """

    workspace: Path
    name: str
    options: Mapping[str, object]
    environment: Mapping[str, str]
    timeout_s: float = 600.0
    config: Path = CONFIG
    _process: Child = field(init=False, repr=False)

    @property
    def folder(self) -> Path:
        return self.workspace / self.name

    @property
    def log(self) -> Path:
        return self.workspace / f"{self.name}.log"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start or resume the run, and kill what is left of it on exit."""
        options = {"job.name": self.name, "max-restarts": 0, **self.options}
        flags = [f"--{name}={value}" for name, value in options.items()]
        with self.log.open("ab") as log:
            self._process = Child(
                [sys.executable, "-m", "torchtitan_diloco", "run", str(self.config), *flags],
                cwd=self.workspace,
                env={**os.environ, "no_proxy": "127.0.0.1", **self.environment},
                stdout=log,
                stderr=log,
                parent_death_signal=signal.SIGKILL,
            )
        try:
            yield
        finally:
            self._process.kill_tree()

    def run(self) -> "Trial":
        """Train to the last step."""
        with self.running():
            self.wait_for_exit(EXIT_DONE)
        return self

    def stop(self) -> None:
        """Make the islands save and exit."""
        self._process.send_signal(signal.SIGTERM)
        self.wait_for_exit(EXIT_RESUMABLE)

    def wait_for_exit(self, code: int) -> None:
        self.wait_for(lambda: self._process.poll() == code, f"exit code {code}")

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + self.timeout_s
        while True:
            code = self._process.poll()
            if condition():
                return
            if code is not None or time.monotonic() > deadline:
                how = f"timed out after {self.timeout_s:g} s" if code is None else f"exited with code {code}"
                raise CheckFailed(f"expected {what}, but the run {how}; see {self.log}\n{self._errors()}")
            time.sleep(0.1)

    def _errors(self) -> str:
        """Return the first errors of the islands, or else the launcher's last lines."""
        return first_errors(self.island_logs(), self.log.read_text(errors="replace"))

    def island_logs(self, island: int | str = "*") -> str:
        logs = self.folder.glob(f"{island_name(island)}/{IslandPaths.logs}/*.log")
        return "".join(path.read_text(errors="replace") for path in sorted(logs))

    def signal_ranks(self, island: int, number: int) -> None:
        """Signal an island's ranks and all their child processes."""
        incarnation = self.events(island, "start")[-1]["incarnation"]
        for process in children_of(self._process.pid, recursive=True):
            with suppress(psutil.Error):
                variables = process.environ()
                if variables.get(INCARNATION) == incarnation and "LOCAL_RANK" in variables:
                    process.send_signal(number)

    def events(self, island: int, kind: str) -> list[dict[str, Any]]:
        written = EventTail(RunPaths(self.folder).island(island).events).read()
        return [dict(event) for event in written if event["event"] == kind]

    def joint_rounds(self, island: int) -> list[dict[str, Any]]:
        """Return the island's committed slots that merged the work of several islands."""
        return [
            one for one in self.events(island, "round") if one["committed"] and len(one["participants"]) > 1
        ]

    def losses(self, kind: str = "inner", island: int = 0) -> dict[int, float]:
        """Return the training or "validation" loss by step."""
        losses = {event["step"]: event["loss"] for event in self.events(island, kind)}
        require(
            losses and all(isinstance(loss, float) for loss in losses.values()),
            f"the {kind} loss is not finite",
        )
        return losses

    @property
    def held_out_loss(self) -> float:
        return max(self.losses("validation").items())[1]
