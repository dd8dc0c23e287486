"""Track the end of the island's job and decide when to drain."""

import logging
import os
import subprocess
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import psutil

from torchtitan_diloco.config.schema.diloco import WalltimeConfig
from torchtitan_diloco.errors import JobTooShort, UserError
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.durations import UsualDuration
from torchtitan_diloco.util.process import LAUNCHER_PID
from torchtitan_diloco.util.runtime import report_only, start_thread
from torchtitan_diloco.util.units import epoch_seconds, size

logger = logging.getLogger(__name__)

FIRST_SAVE_S = 120.0
"""Shortest assumed save time until one is measured, capped at a twentieth of the job's duration."""
SAVE_BYTES_PER_S = 500e6
"""Assumed write rate until a save is measured. It does not grow with the nodes: one gateway may write all outer state."""
ASK_AHEAD_S, ASK_AGAIN_S = 180.0, 600.0
"""Seconds before the drain at which to query Slurm for an extension, and the retry interval."""
SLURM_S = 30.0
QUEUED = "TORCHTITAN_DILOCO_QUEUED"
"""The job's times of submission and start, from island.sbatch, because a container may lack squeue."""
UNLIMITED_S = 365 * 86400.0
"""The assumed rest of a job without a time limit."""
EARLIER_BYTES = 1 << 18


class Walltime:
    """Drain deadline on the gateway, using save and exchange times from the events of all incarnations.

    ``end`` is in epoch seconds, or None while unknown; then only a signal drains the island.
    """

    def __init__(
        self,
        config: WalltimeConfig,
        folder: Path,
        environment: Mapping[str, str] = os.environ,
        now: Callable[[], float] = time.time,
        ask: Callable[[str], float | None] | None = None,
        *,
        checkpoint_bytes: int = 0,
        compared_steps: int = 0,
        anchor_bytes: int = 0,
    ) -> None:
        """Read timings from the island's ``folder``. Without any, estimate the save time from ``checkpoint_bytes``.

        Before the save, the guard may repeat the passes of ``compared_steps`` steps and load ``anchor_bytes``.

        Raises UserError if ``walltime.end`` has passed or the job is too short for a step.
        """
        self._config, self._now, self._ask = config, now, ask or slurm_end
        self._saves: deque[float] = deque(maxlen=3)  # the longest counts, since a late save is a lost one
        self._exchange = UsualDuration()
        self._step = UsualDuration()
        self._is_compiling = False
        self._asked = float("-inf")
        self._job = ""  # job id for Slurm queries
        self.end: float | None = None
        if config.end:
            self.end, self._source = epoch_seconds(config.end), "walltime.end"
            if self.end is not None and self.end <= now():
                raise UserError(
                    f'walltime.end = "{config.end}" is in the past; give the end of this job, or remove it'
                )
        elif config.minutes is not None:
            self.end = job_start(environment, now()) + 60 * config.minutes
            self._source = "walltime.minutes"
        else:
            self._job, self._source = environment.get("SLURM_JOB_ID", ""), "Slurm"
            self.end = epoch_seconds(environment.get("SLURM_JOB_END_TIME", ""))
        left = max(0.0, self.end - now()) if self.end is not None else float("inf")
        self._left_s, self._compared_steps = left, compared_steps
        self._load_s = anchor_bytes / SAVE_BYTES_PER_S
        self._first_save_s = min(FIRST_SAVE_S, left / 20)
        self._flush_s, self._longest_flush_s = 0.0, left / 20  # for uploading unsent progress after the save
        # Jobs that have only waited may have pushed the latest steps far back.
        for nbytes in (EARLIER_BYTES, 16 * EARLIER_BYTES, 256 * EARLIER_BYTES):
            for event in EventTail(IslandPaths(folder).events, nbytes).read():
                self.learn(event)
            if self._step.seconds:
                break
        begun = epoch_seconds(environment.get("SLURM_JOB_START_TIME", ""))
        if config.minutes is not None:
            self._require_time(60 * config.minutes)
        elif begun is not None and self.end is not None:
            self._require_time(self.end - begun)
        if not self._saves and config.margin_s is None:
            self._estimate_first_save(checkpoint_bytes, left)

    def _estimate_first_save(self, nbytes: int, left_s: float) -> None:
        """Raise the assumed save time for a large checkpoint, but leave a short job time to train and measure a save."""
        estimate_s = nbytes / SAVE_BYTES_PER_S
        limit_s = (left_s - self._config.slack_s) / 4  # the margin holds two saves
        self._first_save_s = max(self._first_save_s, min(estimate_s, limit_s))
        if estimate_s > self._margin_s():
            logger.warning(
                "the first checkpoint (about %s) may take %.0f s to save, but this short job reserves only %.0f s; "
                "request more time or set walltime.margin_s",
                size(nbytes),
                estimate_s,
                self._margin_s(),
            )

    def _require_time(self, whole_s: float) -> None:
        """Raise JobTooShort if jobs of this length would only ever save and exit."""
        if whole_s <= (needs := self._margin_s()):
            setting = "walltime.slack_s" if self._config.margin_s is None else "walltime.margin_s"
            raise JobTooShort(
                f"{setting}: the whole job lasts {whole_s:.0f} s ({self._source}), and the last {needs:.0f} s are reserved "
                f"for saving; give it more time, or lower {setting}"
            )

    def _margin_s(self) -> float:
        if self._config.margin_s is not None:
            return self._config.margin_s
        # Allow for two saves: one may be in progress when the drain starts.
        save_s = 2 * max(self._saves, default=self._first_save_s)
        needs = save_s + self._flush_s + self._step.seconds + self._config.slack_s
        # Most stops need no comparison, so a short job keeps half of its remaining time for training.
        comparison_s = self._compared_steps * self._step.seconds + self._load_s
        return needs + min(comparison_s, max(0.0, self._left_s - needs) / 2)

    def learn(self, event: Mapping[str, Any]) -> None:
        if event["event"] == "checkpoint" and event.get("durable"):
            self._saves.append(float(event["seconds"]))
        elif event["event"] == "round":
            self._exchange.add(float(event["exchange_s"]))
            self._flush_s = min(float(event.get("flush_s") or 0.0), self._longest_flush_s)
        elif event["event"] == "start":
            self._is_compiling = True
        elif event["event"] == "inner":
            if not self._is_compiling:
                self._step.add(float(event.get("seconds") or 0.0))
            self._is_compiling = False

    def due(self, exchange: bool) -> str:
        """Return the reason to drain now, or "". With ``exchange``, allow time for an exchange starting now."""
        needs = self._margin_s()
        what = f"{needs:.0f} s are reserved for saving"
        if exchange:
            exchange_s = self._exchange.seconds
            needs, what = needs + exchange_s, f"{what}, and an exchange takes about {exchange_s:.0f} s"
        now = self._now()
        self._follow_slurm(now, needs)
        if self.end is None or now + needs < self.end:
            return ""
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.end))
        return f"the job ends at {when} ({self._source}), and {what}"

    def steps_left(self) -> int:
        """Estimate the inner steps that still fit into the job, from the island's latest ones. Return 0 if unknown."""
        step_s = self._step.seconds
        if not step_s or (self.end is None and self._job):
            return 0
        left_s = UNLIMITED_S if self.end is None else self.end - self._now() - self._margin_s()
        return max(0, int(left_s / step_s))

    def _follow_slurm(self, now: float, needs: float) -> None:
        near = self.end is None or now + needs + ASK_AHEAD_S > self.end
        if self._job and near and now > self._asked + ASK_AGAIN_S:
            self._asked = now
            start_thread("squeue", self._ask_slurm, on_failure=report_only)

    def _ask_slurm(self) -> None:
        self.end = self._ask(self._job) or self.end


def slurm_end(job: str) -> float | None:
    """Return the job's end time from Slurm in epoch seconds, or None if unknown. Takes up to ``SLURM_S``."""
    return epoch_seconds(_squeue(job, "%e"))


def _squeue(job: str, fields: str) -> str:
    """Return a job's fields, or "" if Slurm does not answer."""
    # The user's defaults for squeue may hide the job.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SQUEUE_")}
    try:
        completed = subprocess.run(
            ["squeue", "-h", "-j", job, "-o", fields],
            env={**environment, "SLURM_TIME_FORMAT": "standard"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SLURM_S,
            check=False,
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return completed.stdout.rstrip("\n").rpartition("\n")[2]  # a site's banner comes first


def job_start(environment: Mapping[str, str], now: float) -> float:
    """Return the job's start in epoch seconds: from Slurm, or else that of `run` or torchrun, which survive restarts."""
    if (start := epoch_seconds(environment.get("SLURM_JOB_START_TIME", ""))) is not None:
        return start
    try:
        return float(psutil.Process(int(environment.get(LAUNCHER_PID) or os.getppid())).create_time())
    except (psutil.Error, ValueError):
        return now
