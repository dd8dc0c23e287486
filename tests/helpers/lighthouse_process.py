"""A Lighthouse started from the command line, which can be killed and restarted at the same address."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.helpers.gateway_process import REPO
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.timeouts import port_of

HEARTBEAT_S = 1.5
"""Heartbeat timeout after which an island is considered dead."""
PATIENT = {"heartbeat_s": 60, "join_s": 10}
"""For tests that need every island in every slot: the shorter timeout drops one that pauses on a busy machine."""


class LighthouseProcess:
    """A Lighthouse subprocess. ``prefix`` precedes the command, for example to enter a network namespace."""

    def __init__(
        self,
        folder: Path,
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
        heartbeat_s: float = HEARTBEAT_S,
        join_s: float = 0.5,
    ) -> None:
        self._heartbeat_s, self._join_s = heartbeat_s, join_s
        self._folder, self._host, self._prefix, self.port = folder, host, list(prefix), 0
        self.log = folder / "lighthouse.log"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "LighthouseProcess":
        try:
            self.start()
        except BaseException:  # the process would otherwise leak
            self.kill()
            raise
        return self

    def __exit__(self, *exc: object) -> None:
        self.kill()

    @property
    def address(self) -> str:
        return f"http://{self._host}:{self.port}"

    def settings(self, patience_s: float = 60.0) -> dict[str, Any]:
        """Return the [lighthouse] settings."""
        return {
            "address": self.address,
            "heartbeat_interval_s": 0.2,
            "heartbeat_timeout_s": self._heartbeat_s,
            "quorum_interval_s": 0.1,
            "patience_s": patience_s,
        }

    def start(self) -> None:
        """Start the Lighthouse and wait until it listens."""
        require_torchft()
        port_file = self._folder / "lighthouse-port"
        port_file.unlink(missing_ok=True)
        command = [
            *self._prefix, sys.executable, "-m", "torchtitan_diloco", "lighthouse", "--bind", f"{self._host}:{self.port}",
            "--port-file", str(port_file), "--join-timeout-s", str(self._join_s), "--quorum-tick-s", "0.05",
            "--heartbeat-timeout-s", str(self._heartbeat_s),
        ]  # fmt: skip
        with open(self.log, "ab") as log:
            self._process = subprocess.Popen(
                command, cwd=REPO, env={**os.environ, "PYTHONPATH": str(REPO)}, stdout=log, stderr=log
            )
        self.port = port_of(self._process, port_file, self.log)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
