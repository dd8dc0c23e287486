"""When the job of this island ends, and how long before that it has to save and leave."""

import os
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

from torchtitan_diloco.config.parsing.times import epoch_seconds
from torchtitan_diloco.config.schema.diloco import WalltimeConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.process import LAUNCHER_PID

FIRST_SAVE_S = 120.0
"""What a save is taken to last before any has been measured; in a short job a twentieth of its time."""
ASK_AHEAD_S, ASK_AGAIN_S = 180.0, 600.0
"""Slurm is asked for the end of the job that long before the island would leave, as it may have been extended; and again
where it had no answer."""
SLURM_S = 30.0
EARLIER_BYTES = 1 << 18


class Walltime:
    """On the gateway. It learns from the island's own events what saves and exchanges take, from earlier starts as well.

    end: epoch seconds, None as long as it is not known; then only a signal makes the island leave.
    """

    def __init__(
        self,
        config: WalltimeConfig,
        folder: Path,
        environment: Mapping[str, str] = os.environ,
        now: Callable[[], float] = time.time,
        ask: Callable[[str], float | None] | None = None,
    ) -> None:
        """folder: of the island. Raises UserError where ``walltime.end`` is over, or the whole job too short for a step."""
        self._config, self._now, self._ask = config, now, ask or slurm_end
        self._saves: deque[float] = deque(maxlen=3)
        self._exchanges: deque[float] = deque(maxlen=5)
        self._step_s = 0.0
        self._asked = float("-inf")
        self._job = ""  # whose end Slurm is asked for
        self.end: float | None = None
        if config.end:
            self.end, self._source = epoch_seconds(config.end), "walltime.end"
            if self.end is not None and self.end <= now():
                raise UserError(
                    f'walltime.end = "{config.end}" is over; give the end of this job, or remove it'
                )
        elif config.minutes is not None:
            self.end = job_start(environment, now()) + 60 * config.minutes
            self._source = "walltime.minutes"
        else:
            self._job, self._source = environment.get("SLURM_JOB_ID", ""), "Slurm"
            self.end = epoch_seconds(environment.get("SLURM_JOB_END_TIME", ""))
        left = max(0.0, self.end - now()) if self.end is not None else float("inf")
        self._first_save_s = min(FIRST_SAVE_S, left / 20)
        for event in EventTail(folder / "events.jsonl", EARLIER_BYTES).read():
            self.learn(event)
        begun = epoch_seconds(environment.get("SLURM_JOB_START_TIME", ""))
        if config.minutes is not None:
            self._require_time(60 * config.minutes)
        elif begun is not None and self.end is not None:
            self._require_time(self.end - begun)

    def _require_time(self, whole_s: float) -> None:
        """Raises UserError where a job of that length would only ever save and leave, and so would all that follow it."""
        if whole_s <= (needs := self._margin_s()):
            setting = "walltime.slack_s" if self._config.margin_s is None else "walltime.margin_s"
            raise UserError(
                f"{setting}: the whole job lasts {whole_s:.0f} s ({self._source}), and the last {needs:.0f} s are kept for "
                f"saving; give it more time, or lower {setting}"
            )

    def _margin_s(self) -> float:
        if self._config.margin_s is not None:
            return self._config.margin_s
        # Of two saves one may be under way when the island has to leave.
        save_s = 2 * max(self._saves, default=self._first_save_s)
        return save_s + self._step_s + self._config.slack_s

    def learn(self, event: Mapping[str, Any]) -> None:
        if event["event"] == "checkpoint" and event.get("durable"):
            self._saves.append(float(event["seconds"]))
        elif event["event"] == "round":
            self._exchanges.append(float(event["exchange_s"]))
        elif event["event"] == "inner":
            self._step_s = float(event.get("seconds") or 0.0)

    def due(self, exchange: bool) -> str:
        """Why the island has to leave now, in words; "" while it need not. exchange: one that begins now is to end before."""
        needs = self._margin_s()
        what = f"{needs:.0f} s are kept for saving"
        if exchange:
            exchange_s = max(self._exchanges, default=0.0)
            needs, what = needs + exchange_s, f"{what}, and an exchange takes up to {exchange_s:.0f} s"
        now = self._now()
        self._follow_slurm(now, needs)
        if self.end is None or now + needs < self.end:
            return ""
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.end))
        return f"the job ends at {when} ({self._source}), and {what}"

    def _follow_slurm(self, now: float, needs: float) -> None:
        near = self.end is None or now + needs + ASK_AHEAD_S > self.end
        if self._job and near and now > self._asked + ASK_AGAIN_S:
            self._asked = now
            threading.Thread(target=self._ask_slurm, daemon=True, name="squeue").start()

    def _ask_slurm(self) -> None:
        self.end = self._ask(self._job) or self.end


def slurm_end(job: str) -> float | None:
    """When Slurm will end the job, in epoch seconds; None where it does not say. Takes up to ``SLURM_S``."""
    try:
        said = subprocess.run(
            ["squeue", "-h", "-j", job, "-o", "%e"],
            env={**os.environ, "SLURM_TIME_FORMAT": "standard"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SLURM_S,
            check=False,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return epoch_seconds(said.stdout.partition("\n")[0])


def job_start(environment: Mapping[str, str], now: float) -> float:
    """Epoch seconds: Slurm's word, or the start of `run` or torchrun, which outlive this process and its predecessors."""
    if (start := epoch_seconds(environment.get("SLURM_JOB_START_TIME", ""))) is not None:
        return start
    try:
        return float(psutil.Process(int(environment.get(LAUNCHER_PID) or os.getppid())).create_time())
    except (psutil.Error, ValueError):
        return now
