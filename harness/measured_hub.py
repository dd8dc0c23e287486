"""`torchtitan-diloco hub serve` in a process that reports its threads' CPU time and its memory."""

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from harness.releases import REPO

PROGRAM = """
import json, sys, threading, time
from torchtitan_diloco.cli import main

def report():
    for _ in sys.stdin:
        clock = lambda thread: time.clock_gettime(time.pthread_getcpuclockid(thread.ident))
        threads = {f"{t.name} {t.ident}": clock(t) for t in threading.enumerate() if t.ident}
        print(json.dumps({"all": time.process_time(), "threads": threads}), flush=True)

threading.Thread(target=report, daemon=True).start()
main(["hub", "serve", *sys.argv[1:]])
"""
START_S = 120


class MeasuredHub:
    """A hub with PyTorch's default number of threads. Logs go to hub.log in ``folder``."""

    def __init__(self, folder: Path, arguments: Sequence[str]) -> None:
        environment = {key: value for key, value in os.environ.items() if key != "OMP_NUM_THREADS"}
        port, log = folder / "port", folder / "hub.log"
        with open(log, "w") as errors:
            self._process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *arguments, "--port-file", str(port)],
                cwd=folder, env=environment | {"PYTHONPATH": str(REPO)}, text=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors,
            )  # fmt: skip
        deadline = time.monotonic() + START_S
        while not port.exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.close()
                raise RuntimeError(f"the hub did not start: {log.read_text()}")
            time.sleep(0.1)
        self.url = f"https://localhost:{int(port.read_text())}"

    def cpu_s(self) -> Counter[str]:
        """Return the CPU time so far, by the name of the thread or its pool. "other" has that of native threads."""
        assert self._process.stdin is not None and self._process.stdout is not None
        print(file=self._process.stdin, flush=True)
        report, seconds = json.loads(self._process.stdout.readline()), Counter[str]()
        for name, used in report["threads"].items():
            seconds[re.sub(r"([-_]\d+)? (\(.*\) )?\d+$", "", name)] += used
        seconds["other"] = report["all"] - sum(report["threads"].values())
        return seconds

    def peak_bytes(self) -> int:
        """Return the largest resident memory so far."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return 1024 * int(status.partition("VmHWM:")[2].split()[0])

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
