"""The real launcher with a fake trainer, in a subprocess that tests can start, monitor, stop and kill."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil

from tests.helpers.timeouts import HANG_S, until

HERE = Path(__file__).parent
CONFIG = """
[job]
dump_folder = "{folder}"
name = "trial"
[model]
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[training]
steps = 10
[semi_sync]
sync_every = 100 # the fake checkpoints store no defaults
method = "none"
"""


class Run:
    """One `torchtitan-diloco run` with the fake trainer."""

    def __init__(
        self,
        folder: Path,
        *arguments: str,
        environment: dict[str, str] | None = None,
        tables: str = "num_islands = 2",
        **script: Any,
    ) -> None:
        self.folder = folder / "trial"
        config = folder / "trial.toml"
        config.write_text(CONFIG.format(folder=folder) + tables)
        script = {"steps": 10, "step_s": 0.005} | script
        self.process = subprocess.Popen(
            [sys.executable, str(HERE / "drive.py"), str(config), *arguments],
            env={**os.environ, **(environment or {}), "FAKE_TRAINER": json.dumps(script)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.output = ""

    def end(self) -> int:
        """Wait for the process, store its `output` and return its exit code."""
        self.output += self.process.communicate(timeout=HANG_S)[0]
        return self.process.returncode

    def signal(self, number: int = signal.SIGTERM) -> None:
        self.process.send_signal(number)

    def tree(self) -> list[psutil.Process]:
        return psutil.Process(self.process.pid).children(recursive=True)

    def matching(self, words: str) -> list[psutil.Process]:
        """Living processes of the tree with `words` in their command line."""
        found = []
        for process in self.tree():
            with contextlib.suppress(psutil.NoSuchProcess):  # zombies included
                if words in " ".join(process.cmdline()):
                    found.append(process)
        return found

    def events(self, island: int) -> list[dict[str, Any]]:
        path = self.folder / f"island-{island}" / "events.jsonl"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    def state(self, island: int) -> dict[str, Any]:
        return json.loads((self.folder / f"island-{island}" / "state.json").read_text())

    def record(self) -> dict[str, Any]:
        return json.loads((self.folder / "run.json").read_text())

    def wait_for_step(self, step: int, islands: tuple[int, ...] = (0, 1)) -> None:
        until(lambda: all(any(e["step"] >= step for e in self.events(i)) for i in islands))
